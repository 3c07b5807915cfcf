"""Quantizing a bfloat16 weight to NF4 and FP4 with double quantization, against bitsandbytes alone."""

import functools
from collections.abc import Iterator

import torch
from bitsandbytes.functional import quantize_4bit

from benches import measure
from tsugi_kpool import fast_quantization


def compare(shape: list[int], seconds: float) -> Iterator[dict[str, object]]:
    weight = torch.randn(shape).bfloat16()
    for quant_type in ("nf4", "fp4"):
        theirs = functools.partial(quantize_4bit, weight, quant_type=quant_type, compress_statistics=True)
        ours = fast_quantization()(theirs)
        found, wanted = ((codes, state.as_dict(packed=True)) for codes, state in (ours(), theirs()))
        torch.testing.assert_close(found, wanted, rtol=0, atol=0)

        times = measure.time_interleaved({"bitsandbytes": theirs, "tsugi": ours}, seconds)
        speedup = measure.ratio(times["bitsandbytes"], times["tsugi"])
        yield {"type": quant_type, "ms": measure.median_ms(times["tsugi"]), "speedup": speedup}


def main(arguments: list[str]) -> None:
    parser = measure.make_parser("quantize", __doc__)
    parser.add_argument("--shape", nargs=2, type=int, default=[8192, 2048], help="default: 8192 2048")
    options = parser.parse_args(arguments)
    measure.write(options.json, {"quantize": measure.print_rows(compare(options.shape, options.seconds))})
