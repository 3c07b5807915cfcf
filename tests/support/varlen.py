"""torch's variable-length attention operators on the CPU, written from their documentation."""

import itertools
from types import SimpleNamespace

import pytest
import torch

from tsugi_kpool.ops import selftest, varlen


def _attend(query, key, value, query_starts, key_starts, most, scale, window):
    """The last query of each segment sees its last key."""
    assert query_starts.dtype is key_starts.dtype is torch.int32
    assert most == (query_starts.diff().max(), key_starts.diff().max())
    outputs = []
    for queries, keys in zip(*(itertools.pairwise(starts.tolist()) for starts in (query_starts, key_starts))):
        q, k, v = (x[slice(*span)].transpose(0, 1) for x, span in ((query, queries), (key, keys), (value, keys)))
        distance = torch.arange(k.shape[1] - q.shape[1], k.shape[1])[:, None] - torch.arange(k.shape[1])
        seen = (distance >= 0) & (distance <= window)
        output = torch.nn.functional.scaled_dot_product_attention(q, k, v, seen, scale=scale, enable_gqa=True)
        outputs.append(output.transpose(0, 1))
    return torch.cat(outputs)


def _flash(q, k, v, q_starts, k_starts, most_q, most_k, dropout_p, is_causal, debug, scale, **window):
    assert is_causal and not (dropout_p or debug or window.get("window_size_right"))
    return [_attend(q, k, v, q_starts, k_starts, (most_q, most_k), scale, window.get("window_size_left", torch.inf))]


def _efficient(q, k, v, bias, q_starts, k_starts, most_q, most_k, dropout_p, mask_type, has_backward, scale):
    assert bias is None and not dropout_p and mask_type == 2 and q.shape[2] == k.shape[2]
    assert has_backward or not q.requires_grad
    return [_attend(q[0], k[0], v[0], q_starts, k_starts, (most_q, most_k), scale, torch.inf)[None]]


@pytest.fixture
def emulated_kernels(monkeypatch):
    """Returns the kernels that were chosen. Only FlashAttention has a window."""
    chosen = []

    def find_kernel(query, key, value, options):
        chosen.append(varlen._flash if options.window or len(chosen) % 2 else varlen._efficient)
        return chosen[-1]

    monkeypatch.setattr(varlen, "find_kernel", find_kernel)
    monkeypatch.setitem(selftest._faults, (torch.device("cpu"), "attention"), None)
    for name, function in {"_flash_attention_forward": _flash, "_efficient_attention_forward": _efficient}.items():
        monkeypatch.setattr(torch.ops.aten, name, SimpleNamespace(default=function))
    return chosen
