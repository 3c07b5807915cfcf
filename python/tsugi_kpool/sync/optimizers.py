"""What local SGD has to know about an optimizer: its family, its momentum, and whether it keeps a copy of the weights.

Optimizers are recognized by their hyperparameters and state, so third-party implementations need no registration.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ..comm.ranks import Ranks
from ..util.tensors import flatten, unflatten
from ..util.warn import warn_user

Group = dict[str, Any]
#: bitsandbytes stores the hyperparameters of all its optimizers as ``betas``, and tells them apart by ``optimizer_name``.
_BNB_SGD, _BNB_NO_MOMENTUM = ("momentum", "lars"), ("rmsprop", "adagrad")


def state_of(optimizer: Any) -> dict[Tensor, dict[str, Any]]:
    """Return the per-parameter state, which some wrappers do not expose."""
    return getattr(optimizer, "state", {})


def is_adam_like(optimizer: Any, group: Group) -> bool:
    """Return whether a group is stepped by normalized momentum, as in Adam (second moment) and Lion (sign).

    Before the first step there is no state to inspect, and ``betas`` decides.
    """
    name = getattr(optimizer, "optimizer_name", type(optimizer).__name__).lower()
    if "betas" not in group or name in _BNB_SGD + _BNB_NO_MOMENTUM:
        return False
    states = state_of(optimizer)
    param = next((p for p in group["params"] if states.get(p)), None)
    if param is None or "lion" in name:
        return True
    buffers = [v for v in states[param].values() if isinstance(v, Tensor) and v.ndim and v.numel() >= param.numel()]
    return len(buffers) >= 2 or any("exp_avg_sq" in key for key in states[param])  # which may be factored or low-rank


def has_decoupled_decay(optimizer: Any, group: Group) -> bool:
    """Return whether the learning rate multiplies the weight decay directly (AdamW), unlike an L2 term in the gradient."""
    default = getattr(optimizer, "is_adamw", not isinstance(optimizer, torch.optim.Adamax))
    return bool(group.get("decoupled_weight_decay", group.get("decouple", default)))


def momentum_of(optimizer: Any) -> float:
    """Return the smallest momentum of all groups, or 0 if it is unknown."""
    if optimizer is None or getattr(optimizer, "optimizer_name", None) in _BNB_NO_MOMENTUM:
        return 0.0
    return min(float(g["betas"][0] if "betas" in g else g.get("momentum") or 0.0) for g in optimizer.param_groups)


def is_schedule_free(optimizer: Any) -> bool:
    """Return whether ``optimizer.eval()`` moves the parameters towards a second sequence of weights, ``z``."""
    return callable(getattr(optimizer, "eval", None)) and callable(getattr(optimizer, "train", None))


def average_z(ranks: Ranks, optimizer: Any, params: Sequence[nn.Parameter], weight: float) -> None:
    """Replace the ``z`` of a schedule-free optimizer by its weighted mean over ranks. All ranks must call it."""
    own = [state_of(optimizer).get(p, {}).get("z") for p in params]
    weights = torch.tensor([0.0 if z is None else weight for z in own], device=params[0].device)
    terms = [torch.zeros_like(p) if z is None else z.float() * weight for p, z in zip(params, own)]
    total = ranks.staged(flatten([weights, *terms]).float())
    ranks.wait(ranks.all_reduce(total))
    weights, *sums = unflatten(total, [weights, *params])
    for z, z_sum, z_weight in zip(own, sums, weights.tolist()):
        if z is not None and z_weight > 0:
            z.copy_(z_sum / z_weight)


def parameter_ids(optimizer: Any) -> set[int]:
    return {id(p) for group in optimizer.param_groups for p in group["params"]}


def check_optimizer(optimizer: Any, model: nn.Module) -> None:
    """Raise for an optimizer that cannot train ``model`` with local SGD, and warn if it holds only some parameters."""
    if any(cls.__name__ == "ZeroRedundancyOptimizer" for cls in type(optimizer).__mro__):
        raise TypeError(
            "attach: optimizer is a ZeroRedundancyOptimizer, which would train each shard on one rank's data only, "
            "because local SGD does not average gradients. Use its optimizer_class directly"
        )
    trainable = {name: id(p) for name, p in model.named_parameters() if p.requires_grad}
    held = set(trainable.values()) if optimizer is None else parameter_ids(optimizer)
    if missing := [name for name, key in trainable.items() if key not in held]:
        problem = (
            f"attach: the optimizer does not hold all parameters that require gradients: {len(missing)} of "
            f"{len(trainable)} are missing (first: {missing[0]!r})"
        )
        if len(missing) == len(trainable):
            raise ValueError(f"{problem}. Create the optimizer after get_peft_model")
        warn_user(f"{problem}. They are synchronized too, but the learning rate of another optimizer is not scaled")
