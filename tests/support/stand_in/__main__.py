"""``python -m support.stand_in CAPABILITY ARGUMENT ...`` runs Python on stand-in devices, such as 75 for two T4s."""

import subprocess
import sys
import tempfile
from pathlib import Path

from support import stand_in

#: Nothing computes the kernels of cuBLASLt, Triton or the Hub.
_WITHOUT_OTHER_KERNELS = dict(
    DISABLE_ADDMM_CUDA_LT="1", TRITON_INTERPRET="1", TORCHDYNAMO_DISABLE="1", USE_HUB_KERNELS="0"
)

capability, *arguments = sys.argv[1:]
with tempfile.TemporaryDirectory() as folder:
    environment = stand_in.environment(Path(folder), runtime=f"-DCAPABILITY={int(capability)}")
    sys.exit(subprocess.call([sys.executable, *arguments], env=environment | _WITHOUT_OTHER_KERNELS))
