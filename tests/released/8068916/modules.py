"""Names by the modules that had them."""

import pickle

import tsugi_kpool

assert tsugi_kpool.sync.SyncError and tsugi_kpool.config.KPOOL == "KPOOL"  # without an import of their own

import tsugi_kpool.export  # noqa: E402
from tsugi_kpool.config import KPoolLoraConfig, recommend_buffer_convergence_eps  # noqa: E402
from tsugi_kpool.export import Exported, export  # noqa: E402, F401
from tsugi_kpool.reference import lora_linear  # noqa: E402, F401
from tsugi_kpool.selftest import fault  # noqa: E402

from tsugi_kpool import pool, runtime, trainer  # noqa: E402
from tsugi_kpool.diagnostics import Diagnostics  # noqa: E402, F401
from tsugi_kpool.pool import KPoolModel, find_members, whole_pool  # noqa: E402, F401
from tsugi_kpool.sideband import STATES, Sideband  # noqa: E402, F401
from tsugi_kpool.sync import Aggregator, check_wrapping, keep_ddp_local  # noqa: E402, F401

assert tsugi_kpool.export is export and type(export).__name__ == "function"
assert KPoolLoraConfig is tsugi_kpool.KPoolLoraConfig and whole_pool is tsugi_kpool.whole_pool is pool.whole_pool
assert runtime.attach is tsugi_kpool.attach and trainer.KPoolCallback is tsugi_kpool.KPoolCallback
assert STATES[1] == "alive" and recommend_buffer_convergence_eps([1.0, 3.0]) == 2.0 and fault("cpu") is None
# As a class is named in a pickle of that time.
assert pickle.loads(b"ctsugi_kpool.config\nKPoolLoraConfig\n.") is KPoolLoraConfig
assert pickle.loads(b"ctsugi_kpool.pool\nKPoolModel\n.") is KPoolModel

names = {}
exec("from tsugi_kpool.runtime import *", names)
assert {"Pool", "attach", "get_runtime", "plesio_init"} <= set(names)
