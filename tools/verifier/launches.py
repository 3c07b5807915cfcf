"""The launches to prove. Each is one block with one adapter, because larger ones need minutes and gigabytes."""

import ctypes
from collections.abc import Iterator, Mapping, Sequence
from ctypes import c_double, c_float, c_int32, c_int64, c_uint32, c_void_p
from typing import NamedTuple

_MAX_ADAPTERS, _RANK = 64, 16
_TYPES: dict[type, str] = {
    c_void_p: "pointer",
    c_int64: "s64",
    c_int32: "s32",
    c_uint32: "u32",
    c_double: "f64",
    c_float: "f32",
}
#: A number, the name of a tensor, or the first elements or the fields of a member.
Value = int | float | str | Sequence["Value"] | Mapping[str, "Value"]


def _struct(**fields: type) -> type:
    return type("Parameters", (ctypes.Structure,), {"_fields_": [*fields.items()]})


# These mirror the structs in kernels/, as src/cuda does.
_Adapters = _struct(
    ptr=c_void_p * _MAX_ADAPTERS,
    stride=c_int64 * _MAX_ADAPTERS,
    scale=c_double * _MAX_ADAPTERS,
    begin=c_int32 * (_MAX_ADAPTERS + 1),
    count=c_int32,
)
_Dropout = _struct(rng=c_void_p, factor=c_double, threshold=c_uint32)
_Shrink = _struct(
    **dict(x=c_void_p, rows=c_int64, inner=c_int64, x_stride=c_int64, h=c_void_p, h_stride=c_int64),
    **dict(partial=c_void_p, splits=c_int32, a=_Adapters, dropout=_Dropout, tiles=c_void_p),
)
_Expand = _struct(
    **dict(h=c_void_p, rows=c_int64, columns=c_int64, h_stride=c_int64, src=c_void_p, src_stride=c_int64),
    **dict(out=c_void_p, out_stride=c_int64, kept=c_void_p, w=_Adapters, dropout=_Dropout, tiles=c_void_p),
    **dict(reach=c_float, share=c_float),
)
_XPass = _struct(
    **dict(x=c_void_p, rows=c_int64, columns=c_int64, x_stride=c_int64, dh=c_void_p, dh_stride=c_int64),
    **dict(partial=c_void_p, kept=c_void_p, rows_per_split=c_int64, a=_Adapters, dropout=_Dropout),
    **dict(bounds=c_void_p, pieces=c_int32),
)
_DyPass = _struct(
    **dict(dy=c_void_p, rows=c_int64, columns=c_int64, dy_stride=c_int64, h=c_void_p, h_stride=c_int64),
    **dict(dh_partial=c_void_p, db_partial=c_void_p, rows_per_split=c_int64, b=_Adapters),
    **dict(bounds=c_void_p, pieces=c_int32),
)


class Matrix(NamedTuple):
    dtype: str
    rows: int
    columns: int


class Field(NamedTuple):
    """A scalar in a kernel's parameter. A string names the tensor to which it points."""

    offset: int
    type: str
    value: int | float | str


class Launch(NamedTuple):
    kernel: str
    fields: list[Field]
    inputs: dict[str, Matrix]
    outputs: dict[str, Matrix]
    #: The only output, as an expression of the inputs. Without it, only the absence of races is proved.
    formula: str | None


def _fields(kind: type, value: Value, offset: int = 0) -> Iterator[Field]:
    """Yield the scalars of a member. What ``value`` leaves out is zero."""
    if issubclass(kind, ctypes.Structure):
        given = value if isinstance(value, Mapping) else {}
        for name, member, *_ in kind._fields_:
            yield from _fields(member, given.get(name, 0), offset + getattr(kind, name).offset)
    elif issubclass(kind, ctypes.Array):
        item = vars(kind)["_type_"]
        for index, element in enumerate(value if isinstance(value, Sequence) else ()):
            yield from _fields(item, element, offset + index * ctypes.sizeof(item))
    else:
        assert isinstance(value, int | float | str)
        yield Field(offset, "s64" if kind is c_void_p and not value else _TYPES[kind], value)


def _adapter(name: str, stride: int) -> Value:
    return {"ptr": [name], "stride": [stride], "scale": [2.0], "begin": [0, _RANK, 0], "count": 1}


def shrink(dtype: str, adapters: str, rows: int, inner: int) -> Launch:
    values: Value = {
        **dict(x="x", rows=rows, inner=inner, x_stride=inner, h="h", h_stride=_RANK, splits=1),
        **dict(a=_adapter("a", inner), dropout={"factor": 1.0}),
    }
    inputs = {"x": Matrix(dtype, rows, inner), "a": Matrix(adapters, _RANK, inner)}
    kernel = f"tsugi_lora_shrink_{dtype}_{adapters}_r{_RANK}"
    return Launch(kernel, [*_fields(_Shrink, values)], inputs, {"h": Matrix(adapters, rows, _RANK)}, "x @ a.T")


def expand(dtype: str, adapters: str, rows: int, columns: int, is_dx: bool = False) -> Launch:
    factor = Matrix(adapters, _RANK, columns) if is_dx else Matrix(adapters, columns, _RANK)
    values: Value = {
        **dict(h="h", rows=rows, columns=columns, h_stride=_RANK, src=0 if is_dx else "y", src_stride=columns),
        **dict(out="out", out_stride=columns, w=_adapter("w", factor.columns), dropout={"factor": 1.0}),
        **dict(reach=1.0, share=1.0),
    }
    result = Matrix(dtype, rows, columns)
    inputs = {"h": Matrix(adapters, rows, _RANK), "w": factor} | ({} if is_dx else {"y": result})
    stem, formula = ("dx", "h @ w") if is_dx else ("expand", "(2 * h) @ w.T + y")
    return Launch(
        f"tsugi_lora_{stem}_{dtype}_{adapters}", [*_fields(_Expand, values)], inputs, {"out": result}, formula
    )


def x_pass(dtype: str, adapters: str, rows: int, columns: int, drops: bool = False) -> Launch:
    dropout: Value = {"rng": "rng", "factor": 1.0, "threshold": 6554} if drops else {"factor": 1.0}
    values: Value = {
        **dict(x="x", rows=rows, columns=columns, x_stride=columns, dh="dh", dh_stride=_RANK, partial="da"),
        **dict(kept="kept" if drops else 0, rows_per_split=1024, a=_adapter("dh", _RANK), dropout=dropout, pieces=1),
    }
    inputs = {"x": Matrix(dtype, rows, columns), "dh": Matrix(adapters, rows, _RANK)}
    kernel = f"tsugi_lora_x_pass_{dtype}_{adapters}_r{_RANK}"
    return Launch(kernel, [*_fields(_XPass, values)], inputs, {"da": Matrix("f32", _RANK, columns)}, "dh.T @ x")


def dy_pass(dtype: str, adapters: str, rows: int, columns: int) -> Launch:
    values: Value = {
        **dict(dy="dy", rows=rows, columns=columns, dy_stride=columns, h="h", h_stride=_RANK),
        **dict(dh_partial="dh", db_partial="db", rows_per_split=1024, b=_adapter("b", _RANK), pieces=1),
    }
    return Launch(f"tsugi_lora_dy_pass_{dtype}_{adapters}_r{_RANK}", [*_fields(_DyPass, values)], {}, {}, None)


#: The verifier cannot follow the values of float32 adapters, which are split into three bfloat16 terms.
FORMULAS = [
    shrink("bf16", "bf16", 128, 320),
    shrink("f16", "f16", 16, 64),
    expand("bf16", "bf16", 16, 32),
    expand("bf16", "bf16", 16, 32, is_dx=True),
    x_pass("bf16", "bf16", 64, 16),
]
RACES = [
    shrink("bf16", "f32", 128, 128),
    expand("bf16", "f32", 128, 128),
    dy_pass("bf16", "f32", 64, 256),
    x_pass("bf16", "f32", 128, 128),
    x_pass("bf16", "bf16", 64, 128, drops=True),
]
