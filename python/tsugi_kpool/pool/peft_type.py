"""Adds ``KPOOL`` to PEFT's enumeration of methods. PEFT's registry requires a member, and has no API to add one."""

from peft import PeftType

if "KPOOL" not in PeftType.__members__:
    _member = str.__new__(PeftType, "KPOOL")
    _member._name_, _member._value_ = "KPOOL", "KPOOL"
    _member._sort_order_ = len(PeftType.__members__)
    type.__setattr__(PeftType, "KPOOL", _member)
    PeftType._member_names_.append("KPOOL")
    PeftType._member_map_["KPOOL"] = _member
    PeftType._value2member_map_["KPOOL"] = _member

KPOOL = PeftType("KPOOL")
