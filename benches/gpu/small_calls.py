"""Launches every kernel on small tensors, for compute-sanitizer. The tiles are partial in each dimension."""

import sys

import torch

from benches.gpu.results import record
from support import cuda_checks
from support.cases import DTYPES, Case, ExpertCase, arguments, expert_arguments
from support.good_arguments import typical
from tsugi_kpool import _native, ops
from tsugi_kpool.ops import selftest_families

#: Their sums select each width of a tile.
_RANKS = ((3, 8), (16, 8), (40,), (64, 8))


def launch_lora(is_tiny: bool) -> None:
    """Launches are planned for a single multiprocessor, so that the kernels' main loops iterate."""
    _native.plan_for(1)
    for dtype, adapter_dtype in DTYPES[:1] if is_tiny else DTYPES:
        for ranks in _RANKS[:1] if is_tiny else _RANKS:
            for dropout_p in (0.0, 0.1):
                layer = Case((330,), 328, 136, ranks, dropout_p)
                cuda_checks.run(ops, arguments(layer, dtype, adapter_dtype, device="cuda"), True)
                experts = ExpertCase((300, 0, 20), 10, 328, 136, ranks, dropout_p)
                cuda_checks.run_experts(ops, expert_arguments(experts, dtype, adapter_dtype, device="cuda"))
    _native.plan_for(0)


def launch_others() -> None:
    for name in ops.OPERATIONS:
        getattr(ops, name)(**{key: cuda_checks.moved(value, "cuda") for key, value in typical(name).items()})

    for family, cases in selftest_families.CASES.items():
        if family != "attention":  # whose kernels are torch's
            for case in cases(torch.device("cuda")):
                case.ours(*(x.cuda() for x in case.inputs))


def main() -> None:
    with torch.autograd.set_multithreading_enabled(False):  # plan_for holds for one thread
        launch_lora("--tiny" in sys.argv)
    launch_others()
    torch.cuda.synchronize()

    launched = {name for name, count in _native.launch_counts().items() if count}
    record(kernels=len(launched), not_launched=sorted({*_native.kernel_names()} - launched))


if __name__ == "__main__":
    main()
