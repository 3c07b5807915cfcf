"""Runs the self-test's timing on a stand-in GPU, with estimates in place of its clock, and prints the result as JSON.

The LoRA kernels in bfloat16 get the times that tools/kernel_model.py derives from their machine code. All else gets
those of the roofline.
"""

import json
import sys
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[2] / "tools"))

import kernel_model
import machine_code

from benches.device import roofline, trace
from tsugi_kpool.ops import selftest_families, selftest_int8, selftest_times

GPU = sys.argv[1]
DEVICE = kernel_model.DEVICES[GPU]
KERNELS = machine_code.built("lora_", DEVICE.architecture)


def seconds(function, inputs, with_host):
    if function is not selftest_families.lora or inputs[0].dtype is not torch.bfloat16:
        events = trace.Trace(trained_share=1.0).record(lambda: function(*inputs))
        return sum(event.cost.seconds(roofline.GPUS[GPU]) for event in events)

    _, x, y, a, _ = inputs
    adapters = kernel_model.Adapters([len(a)], wide=a.dtype is torch.float32)
    sizes = *x.shape, y.shape[1]
    times = kernel_model.layer(KERNELS, kernel_model.registers(DEVICE.architecture), *sizes, adapters, False, DEVICE)
    # Without a frozen matmul, the kernel itself reads y.
    return sum(time for kernel, time in times.items() if "onto" not in kernel) + y.nbytes / DEVICE.bandwidth


selftest_times._seconds, selftest_times._ROUNDS = seconds, 1
selftest_families._check_results = lambda *_: selftest_families.Verdict(None, lasting=True)
device, families = torch.device("cuda", 0), selftest_families.FAMILIES
times = {path: others for family in families for path, *others in selftest_families.time_family(device, family)}
others = families.keys() - {selftest_int8.INT8}
slower = [path for family in others for path in selftest_families.run_family(device, family).slower]

selftest_int8.WIDTHS, selftest_int8.TOKENS = (4096,), (256, 4096)
print(json.dumps([times, slower, [*selftest_int8.slower_paths(device)]]))
