"""A toy regression task with different data on each rank, and its training loop."""

from __future__ import annotations

import torch

STEPS = 24


def batch(step: int, rank: int) -> torch.Tensor:
    return torch.randn(5, 12, generator=torch.Generator().manual_seed(1000 * step + rank))


def loss_of(model, x: torch.Tensor) -> torch.Tensor:
    return (model(x) - x[:, :7].sin()).square().mean()


def adamw(model) -> torch.optim.Optimizer:
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-2)


def trained(model) -> torch.Tensor:
    return torch.cat([p.detach().flatten() for p in model.parameters() if p.requires_grad])


def train(pool, model, optimizer, steps, rank=0, before=lambda step: None, weight=lambda step: 1.0):
    for _ in range(steps):
        step = pool.current_step
        before(step)
        with pool.step(weight=weight(step)):
            if weight(step):
                loss_of(model, batch(step, rank)).backward()
        optimizer.step()
        optimizer.zero_grad()
