"""Single-process tests of per-adapter optimizer steps, rollback and weight averaging."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from support.sync_worker import buffered
from test_windows import fire
from tsugi_kpool.pool.holding import Local
from tsugi_kpool.pool.records import FireResult
from tsugi_kpool.pool.stepping import learning_rates, step_optimizer
from tsugi_kpool.util import rollback
from tsugi_kpool.util.rollback import backup_optimizer, backup_tensors
from tsugi_kpool.util.tensors import flatten, unflatten


def test_flatten_round_trip():
    tensors = [torch.arange(6.0).view(2, 3).T, torch.zeros(0, 4), torch.tensor(7.0), torch.ones(2, 1)]
    row = flatten(tensors)
    assert row.tolist() == [0, 3, 1, 4, 2, 5, 7, 1, 1]
    parts = unflatten(torch.cat((row, torch.zeros(3))), tensors)
    assert all(torch.equal(part, tensor) for part, tensor in zip(parts, tensors, strict=True))
    unflatten(row, tensors)[3].fill_(9.0)
    assert row[-1] == 9.0, "parts are views"
    alone = torch.ones(2, requires_grad=True)
    flatten([alone]).zero_()
    assert torch.equal(alone, torch.ones(2)), "copies even a single tensor"
    assert flatten([torch.ones(1).bfloat16(), torch.ones(1)]).dtype == torch.float32


def test_restore_supports_all_tensor_types():
    plain = [
        torch.randn(3),
        torch.randn(2, 2).double(),
        torch.tensor(3),
        nn.Parameter(torch.randn(2)),
        torch.zeros(0, 4),
    ]
    tensors = [*plain, TwoTensor(plain[0].clone(), plain[0] + 1), torch.eye(2).to_sparse()]
    before = [tensor.detach().clone() for tensor in tensors]
    restore = backup_tensors(tensors, torch.optim.SGD([plain[3]]))
    for tensor in tensors:
        tensor.detach().zero_()
    restore()
    for tensor, value in zip(tensors[:-1], before):
        assert torch.equal(tensor, value)
    assert torch.equal(tensors[-1].to_dense(), torch.eye(2))


def test_backups_reuse_only_free_memory():
    tensors = [torch.zeros(2), torch.zeros(3), torch.zeros(2), torch.zeros(2).double()]
    owner = torch.optim.SGD([nn.Parameter(torch.zeros(1))])
    places = []
    for _ in range(3):
        restores = []
        for value in (1.0, 2.0):
            for tensor in tensors:
                tensor.fill_(value)
            restores.append(backup_tensors(tensors, owner))
        assert rollback._spare[owner] == []
        for restore, value in zip(restores, (1.0, 2.0), strict=True):
            restore()
            assert all((tensor == value).all() for tensor in tensors)
        del restore
        restores.clear()
        places.append({stack.data_ptr() for stack in rollback._spare[owner]})
    assert places[0] == places[1] == places[2] and len(places[0]) == 6, "two backups of three tensor types"


GRADIENTS = [torch.tensor([3.0, 0.0, 4.0]), torch.tensor([1.0, -1.0])]


def test_learning_rates_are_copied():
    p = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.Adam([p], lr=torch.tensor(0.5), capturable=True)
    rates = learning_rates(optimizer)
    optimizer.param_groups[0]["lr"].fill_(0.1)
    assert rates == [0.5] and learning_rates(torch.optim.SGD([p], lr=0.25)) == [0.25]


def test_optimizer_step_rollback():
    stepped, new = nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(3))
    optimizer = torch.optim.AdamW([stepped, new], lr=0.1)
    stepped.grad = torch.ones(2)
    optimizer.step()
    optimizer.state[stepped]["history"] = [1]  # non-tensor state
    before, values = copy.deepcopy(optimizer.state_dict()), stepped.detach().clone()
    moment = optimizer.state[stepped]["exp_avg"]
    stepped.grad, new.grad = gradients = torch.full((2,), 3.0), torch.ones(3)
    restore = backup_optimizer(optimizer, [stepped, new])
    step_optimizer(optimizer, [stepped, new], learning_rates(optimizer), 2.0)
    optimizer.state[stepped]["history"].append(2)
    assert new in optimizer.state and not torch.equal(stepped, values)
    restore()
    assert torch.equal(stepped, values) and torch.equal(new, torch.ones(3)) and new not in optimizer.state
    assert stepped.grad is gradients[0] and new.grad is gradients[1]
    after = optimizer.state_dict()
    assert after["param_groups"] == before["param_groups"] and after["state"].keys() == before["state"].keys()
    state = after["state"][0]
    assert state.pop("history") == before["state"][0].pop("history") == [1] and state["exp_avg"] is moment
    for name, value in before["state"][0].items():
        assert torch.equal(state[name], value), name


def local(max_norm=None):
    params = buffered().params
    return Local(
        0, params, None, 2, optimizer=torch.optim.SGD(params, lr=0.5), max_grad_norm=max_norm, scales_rate=False
    )


@pytest.mark.parametrize("max_norm", [None, 1.0, 100.0])
@pytest.mark.parametrize("given", [2, 1])
def test_local_step_matches_optimizer_and_rolls_back(max_norm, given):
    a, undo = local(max_norm), []
    for p, gradient in zip(a.params[:given], GRADIENTS):
        p.grad = gradient.clone()
    gradients = [p.grad for p in a.params]
    a.take(2.0, undo)

    alone = buffered().params
    for p, gradient in zip(alone[:given], GRADIENTS):
        p.grad = gradient.clone()
    if max_norm is not None:
        nn.utils.clip_grad_norm_(alone, max_norm)
    torch.optim.SGD(alone, lr=0.5).step()
    for ours, theirs in zip(a.params, alone):
        assert torch.equal(ours, theirs) and ours.grad is None
    moved = torch.cat([p.detach() - 1.0 for p in alone])
    torch.testing.assert_close(a.share, 2.0 * moved)  # scaled by the gradient weight

    for step in undo:
        step()
    for p, kept, gradient in zip(a.params, gradients, [*GRADIENTS[:given], None]):
        assert torch.equal(p, torch.ones_like(p)) and p.grad is kept
        assert kept is None or torch.equal(kept, gradient)  # unclipped, so the step can be retried


def test_local_fire_averages_weights():
    a = local()
    with torch.no_grad():
        a.params[0].fill_(7.0)
    arrival = FireResult([fire(), fire()], torch.full((5,), 4.0), True, 0.0)  # weight 4 per rank
    with torch.no_grad():
        a.apply([], arrival, [])
    assert a.values().tolist() == a.anchor.tolist() == [1.5] * 5
