"""Read and validate ``adapter_config.json``, which users often edit by hand."""

import dataclasses
import json
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from peft import LoraConfig, PeftConfig, TaskType
from peft.mapping import PEFT_TYPE_TO_CONFIG_MAPPING

from ..util.texts import read_text

#: Training settings that ms-swift adds to the file.
_FOREIGN_FIELDS = ("lora_dtype", "lorap_lr_ratio", "lorap_emb_lr")


def read_config(name: str, *, strict: bool = False) -> PeftConfig:
    """Load the config of an adapter folder or Hub repository, as ``PeftConfig.from_pretrained`` does.

    Values with only one possible meaning are corrected, such as ``"r": "4"``. Values that PEFT would misread, such as
    ``"use_rslora": "false"``, are errors.

    Args:
        name: A folder or a repository.
        strict: Reject LoRA fields that are set but unknown to the installed PEFT, which would ignore them.

    Raises:
        ValueError: The file is invalid. The message names the field; the caller adds the file.
    """

    class Reader(PeftConfig):
        @classmethod
        def from_json_file(cls, path_json_file: str, **kwargs: Any) -> dict[str, Any]:
            return _validate(json.loads(read_text(Path(path_json_file)), object_pairs_hook=_unique), strict)

    return Reader.from_pretrained(name)


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if fields.setdefault(name, value) is not value and fields[name] != value:
            raise ValueError(f"{name} appears twice, as {fields[name]!r} and {value!r}; remove one")
    return fields


def _validate(fields: Any, strict: bool) -> dict[str, Any]:
    method = fields.get("peft_type") if isinstance(fields, dict) else None
    methods = [str(getattr(name, "value", name)) for name in PEFT_TYPE_TO_CONFIG_MAPPING] + ["KPOOL"]
    if method not in methods:
        expected = str(method).upper() if str(method).upper() in methods else "LORA, or another that PEFT knows"
        raise ValueError(f"its peft_type is {method!r}, expected {expected}")
    if method not in ("LORA", "KPOOL"):
        return fields
    for names, parse, expected in _RULES:
        for name in fields.keys() & names.split():
            try:
                fields[name] = parse(fields[name])
            except (TypeError, ValueError, re.error):
                raise ValueError(f"{name} is {json.dumps(fields[name])}, expected {expected}") from None
    if strict and method == "LORA":
        for name in sorted(fields.keys() - {field.name for field in dataclasses.fields(LoraConfig)}):
            value = fields.pop(name)
            if not (value is None or value is False or value in ("", [], {}) or name in _FOREIGN_FIELDS):
                raise ValueError(
                    f"{name} is {json.dumps(value)}, but the installed PEFT does not know this field. Upgrade PEFT, or "
                    "remove the field if it does not affect the adapter's output"
                )
    return fields


def _require(value: Any, condition: bool) -> Any:
    if not condition:
        raise ValueError(value)
    return value


def _number(value: Any) -> float:
    number = float(value)
    _require(value, math.isfinite(number) and not isinstance(value, bool))
    return int(number) if number.is_integer() else number


def _integer(value: Any, minimum: int = 0) -> int:
    number = _number(value)
    return _require(number, isinstance(number, int) and number >= minimum)


def _string(value: Any) -> str:
    return _require(value, isinstance(value, str))


def _regex(value: Any) -> str:
    return re.compile(_string(value)).pattern


def _list(value: Any, item: Callable[[Any], Any] = _string) -> list[Any]:
    return [item(each) for each in _require(value, isinstance(value, list))]


def _dict(value: Any, item: Callable[[Any], Any]) -> dict[str, Any]:
    return {_regex(key): item(each) for key, each in _require(value, isinstance(value, dict)).items()}


def _optional(parse: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: None if value is None else parse(value)


#: Fields, the function that parses their value or raises, and a description of valid values.
_RULES: list[tuple[str, Callable[[Any], Any], str]] = [
    ("r", lambda v: _integer(v, 1), "a positive integer"),
    ("lora_alpha", _number, "a number"),
    ("lora_dropout", lambda v: _number(v or 0), "a number"),
    (
        "use_rslora use_dora use_qalora lora_bias fan_in_fan_out ensure_weight_tying",
        lambda v: bool(_require(v, v in (True, False, None))),
        "true or false, without quotes",
    ),
    ("bias", lambda v: _require(v, v in ("none", "all", "lora_only")), '"none", "all" or "lora_only"'),
    ("task_type", lambda v: _require(v, v in (None, *TaskType)), f"null or one of {', '.join(TaskType)}"),
    ("rank_pattern", lambda v: _dict(v or {}, _integer), "an object that maps regular expressions to integers"),
    ("alpha_pattern", lambda v: _dict(v or {}, _number), "an object that maps regular expressions to numbers"),
    (
        "target_modules exclude_modules layers_pattern",
        _optional(lambda v: _regex(v) if isinstance(v, str) else _list(v)),
        "a list of names or a regular expression",
    ),
    ("modules_to_save target_parameters", _optional(_list), "a list of names"),
    (
        "layers_to_transform",
        _optional(lambda v: _list(v, _integer) if isinstance(v, list) else _integer(v)),
        "a layer index or a list of them",
    ),
    (
        "trainable_token_indices",
        _optional(lambda v: _dict(v, lambda ids: _list(ids, _integer)) if isinstance(v, dict) else _list(v, _integer)),
        "a list of token ids, or an object that maps layers to such lists",
    ),
    ("base_model_name_or_path revision peft_version", _optional(_string), "a string"),
    ("auto_mapping", _optional(lambda v: _require(v, isinstance(v, dict))), "an object"),
]
