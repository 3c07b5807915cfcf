"""Two copies of a model, of which one replays its passes as CUDA graphs, and batches whose rows change."""

import copy

import torch

from gpu_steps import HALF, on_gpu, trained, worst_error
from tsugi_kpool import use_backend

GRAPHS = "CUDA graphs"
#: The first pass loads kernels, the second is timed, and the third is captured.
EAGER_PASSES = 2


def chat_batch(seed, lengths=(22, 17, 12), prefix=0, is_joined=False):
    """The rows' lengths differ by seed, but those of the default have one size."""
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.tensor(lengths) - torch.randint(5, (len(lengths),), generator=generator)
    ids = torch.randint(6, 1500, (len(lengths), max(lengths)), generator=generator)
    ids[1:, :prefix] = ids[0, :prefix]

    real = torch.arange(max(lengths)) < lengths[:, None]
    if is_joined:
        return on_gpu(dict(input_ids=ids[real][None], labels=ids[real][None], position_ids=real.nonzero()[None, :, 1]))
    return on_gpu(dict(input_ids=ids * real, attention_mask=real.long(), labels=ids.masked_fill(~real, -100)))


def loss_of(model, batch, dtype=HALF):
    with torch.autocast("cuda", dtype or HALF, enabled=dtype is not None):
        return model(**batch).loss


def gradients_of(model):
    """Take the gradients that exist."""
    found = [p.grad for p in trained(model) if p.grad is not None]
    model.zero_grad()
    return found


def one_step(model, batch, dtype=HALF, seed=0):
    torch.manual_seed(seed)
    loss = loss_of(model, batch, dtype)
    (loss * 256).backward()
    return [loss, *gradients_of(model)]


def replays(report):
    calls = report.rewrite_calls.get(GRAPHS)
    return calls.fast_calls if calls else 0


def reasons(report):
    return report.rewrite_calls[GRAPHS].fallback_calls


def assert_equal_within_rounding(found, wanted):
    """The fillers change the shapes of the matmuls, and so their order of summation."""
    assert worst_error(found, wanted) < 0.03


class Pair:
    def __init__(self, step):
        self.dtype = (HALF if step.autocast is True else step.autocast) or None
        self.model = step.models()[0]
        self.eager = copy.deepcopy(self.model)
        self.report = use_backend(self.model, **step.options)
        self.eager_report = use_backend(self.eager, **step.options, graphs=False)

    def captured(self, **shape):
        for seed in range(EAGER_PASSES + 1):
            loss_of(self.model, chat_batch(seed, **shape), self.dtype)
        assert replays(self.report) == 1, reasons(self.report)
        return self

    def both(self, function):
        return function(self.model), function(self.eager)

    def steps(self, batch):
        return self.both(lambda model: one_step(model, batch, self.dtype))
