"""Records the self-test's verdict on every family of kernels, with the times of those that compete with torch's."""

import sys

import torch

from benches.gpu.results import record
from tsugi_kpool.cli.bench.families import verify_families
from tsugi_kpool.ops import selftest_families


def main() -> None:
    if "--tiny" in sys.argv:
        selftest_families.TOKENS, selftest_families.WIDTH = 4, 128

    for family in verify_families(torch.device("cuda", 0)):
        if family.failure:
            record(family=family.name, failure=family.failure)
        else:
            record(family=family.name, verdict="passed" if family.is_supported else "needs a newer GPU")
        for path, (ours, by_torch) in family.seconds.items():
            record(path=path, ours_us=round(ours * 1e6, 1), torch_us=round(by_torch * 1e6, 1))


if __name__ == "__main__":
    main()
