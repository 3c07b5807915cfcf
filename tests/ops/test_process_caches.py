"""Values that are cached per process do not depend on the modes that are active at their first use."""

import pytest
import torch
from torch._subclasses import FakeTensorMode
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from tsugi_kpool.backend.lora import dora
from tsugi_kpool.comm import fingerprint
from tsugi_kpool.ops import autograd


class Keeping:
    def keep(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        vars(self).setdefault("kept", []).append((args, result))
        return result


class KeepingDispatchMode(Keeping, TorchDispatchMode):
    __torch_dispatch__ = Keeping.keep


class KeepingFunctionMode(Keeping, TorchFunctionMode):
    __torch_function__ = Keeping.keep


@pytest.mark.parametrize(
    "mode", [KeepingDispatchMode, KeepingFunctionMode, FakeTensorMode, torch.inference_mode, torch.no_grad]
)
@pytest.mark.parametrize(
    ("cached", "arguments"),
    [
        (autograd.unshared_refcounts, (0,)),
        (dora._probe, (8, torch.float32)),
        (fingerprint._columns, (torch.device("cpu"),)),
    ],
    ids=["refcounts", "dora", "fingerprint"],
)
def test_first_call_in_a_mode_caches_the_plain_value(cached, arguments, mode):
    cached.cache_clear()
    expected = cached(*arguments)
    cached.cache_clear()
    with mode():
        cached(*arguments)
    found = cached(*arguments)
    assert type(found) is type(expected) and not (torch.is_tensor(found) and found.is_inference())
    torch.testing.assert_close(found, expected, atol=0, rtol=0)
