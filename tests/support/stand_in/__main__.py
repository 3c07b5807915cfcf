"""``python -m support.stand_in CAPABILITY ARGUMENT ...`` runs Python on stand-in devices, such as 75 for two T4s."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from support import stand_in

#: Nothing computes the kernels of cuBLASLt, Triton or the Hub.
_WITHOUT_OTHER_KERNELS = dict(
    DISABLE_ADDMM_CUDA_LT="1", TRITON_INTERPRET="1", TORCHDYNAMO_DISABLE="1", USE_HUB_KERNELS="0"
)
#: Makes the devices compute in the jobs of `make gpu`. tests/gpu does that itself, once coverage has started.
_SITECUSTOMIZE = """
import os

if "TSUGI_GPU_RESULTS" in os.environ:
    import torch
    from support.stand_in import computing

    computing.start()
    torch.cuda.device_count = lambda: 1  # the mock ignores CUDA_VISIBLE_DEVICES
"""

capability, *arguments = sys.argv[1:]
with tempfile.TemporaryDirectory() as folder:
    environment = stand_in.environment(Path(folder), runtime=f"-DCAPABILITY={int(capability)}")
    Path(folder, "sitecustomize.py").write_text(_SITECUSTOMIZE)
    environment["PYTHONPATH"] = os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), folder])
    sys.exit(subprocess.call([sys.executable, *arguments], env=environment | _WITHOUT_OTHER_KERNELS))
