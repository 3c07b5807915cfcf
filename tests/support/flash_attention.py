"""A FlashAttention for transformers where the package flash-attn is missing. All of transformers' own code runs.

On CUDA, it is torch's copy of those kernels. On the CPU, it follows the formulas of flash-attn's manual.
"""

import contextlib
import itertools
from unittest import mock

import torch
from transformers import modeling_flash_attention_utils as utils

NAME = "flash_attention_2"


def flash_attn_func(q, k, v, dropout_p=0.0, softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0):
    rows, queries, keys = len(q), q.shape[1], k.shape[1]
    starts = (torch.arange(rows + 1, dtype=torch.int32, device=q.device) * length for length in (queries, keys))
    options = dropout_p, softmax_scale, causal, window_size, softcap
    return flash_attn_varlen_func(
        *(each.flatten(0, 1) for each in (q, k, v)), *starts, queries, keys, *options
    ).view_as(q)


def flash_attn_varlen_func(
    q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k,
    dropout_p=0.0, softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0,
):  # fmt: skip
    assert not dropout_p
    left, right = window_size[0], 0 if causal else window_size[1]
    if q.is_cuda:
        assert not softcap
        window = dict(window_size_left=left, window_size_right=right) if left >= 0 else {}
        given = q, k, v, cu_seqlens_q, cu_seqlens_k, int(max_seqlen_q), int(max_seqlen_k), 0.0, causal, False
        return torch.ops.aten._flash_attention_forward.default(*given, scale=softmax_scale, **window)[0]

    outputs = []
    for queries, keys in zip(*(itertools.pairwise(each.tolist()) for each in (cu_seqlens_q, cu_seqlens_k))):
        key, value = (each[slice(*keys)].repeat_interleave(q.shape[1] // k.shape[1], 1).float() for each in (k, v))
        with torch.autocast("cpu", enabled=False):
            scores = torch.einsum("qhd,khd->hqk", q[slice(*queries)].float(), key) * (
                softmax_scale or q.shape[2] ** -0.5
            )
            scores = softcap * torch.tanh(scores / softcap) if softcap else scores
            is_hidden = hidden_keys(*scores.shape[1:], left, right)
            outputs.append(torch.einsum("hqk,khd->qhd", scores.masked_fill(is_hidden, -torch.inf).softmax(2), value))
    return torch.cat(outputs).to(q.dtype)


def hidden_keys(queries, keys, left, right):
    """The last query is aligned with the last key. A negative side has no limit."""
    ahead = torch.arange(keys) - torch.arange(keys - queries, keys)[:, None]
    return (ahead > right) & (right >= 0) | (-ahead > left) & (left >= 0)


@contextlib.contextmanager
def installed():
    functions = flash_attn_func, flash_attn_varlen_func, None, utils._pad_input, utils._unpad_input
    with mock.patch.multiple(utils, _lazy_imports=lambda *args, **options: functions, _loaded_implementation=None):
        yield


def use(model):
    """Loading a model with this name would look for the package."""
    model.config._attn_implementation = NAME
    return model
