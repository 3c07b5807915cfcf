"""Finds the blocks of a model's twin that work token by token, by what they compute and not by their names."""

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping

from torch import Tensor, nn

from ..probing.copies import CONTAINERS, Path
from ..probing.probe import agree
from ..probing.twin import LowRankLinear
from .blocks import Blocks, has_only_tokens
from .forms import FarIntoTheRow

Call = tuple[tuple[object, ...], dict[str, object]]
Calls = Mapping[nn.Module, list[Call]]
_TOLERANCE = 1e-4


@contextlib.contextmanager
def recording_calls(twin: nn.Module) -> Iterator[Calls]:
    calls: dict[nn.Module, list[Call]] = defaultdict(list)

    def record(module: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        calls[module].append((args, kwargs))

    with contextlib.ExitStack() as hooks:
        for module in twin.modules():
            hooks.enter_context(module.register_forward_pre_hook(record, with_kwargs=True))
        yield calls


def find_blocks(parent: nn.Module, calls: Calls, shape: tuple[int, ...], path: Path = ()) -> Blocks:
    """Return the outermost blocks with a matmul, from the calls of a padded batch of this shape."""
    found: dict[Path, int] = {}
    for name, module in parent.named_children():
        if not any(map(_has_matrix, module.modules())):
            continue
        if type(parent) not in CONTAINERS and (least := _fewest_rows(module, calls[module], shape)):
            found[(*path, name)] = least
        else:
            found |= find_blocks(module, calls, shape, (*path, name))
    return found


def _has_matrix(module: nn.Module) -> bool:
    weights = (each for each in module._parameters.values() if each is not None)
    return type(module) is LowRankLinear or any(weight.ndim > 1 for weight in weights)


def _fewest_rows(module: nn.Module, calls: list[Call], shape: tuple[int, ...]) -> int | None:
    """Return None unless this is a block whose calls with tokens can be told from its others in any batch."""
    of_tokens, others = [], []
    for args, kwargs in calls:
        if has_only_tokens(shape, *args, *kwargs.values()):
            of_tokens.append((args, kwargs))
        else:
            others += [each for each in (*args, *kwargs.values()) if isinstance(each, Tensor) and each.ndim == 3]

    if not of_tokens or any(len(each) > 1 for each in others):
        return None
    if type(module) is not LowRankLinear and not all(_treats_tokens_alone(module, call, shape) for call in of_tokens):
        return None
    return 2 if others else 1


def _treats_tokens_alone(module: nn.Module, call: Call, shape: tuple[int, ...]) -> bool:
    """Return whether every other token, in reverse order and in one row, gets the output that it has in the batch."""

    def shuffled(x: Tensor) -> Tensor:
        return x.flatten(0, 1)[::2].flip(0)[None]

    def output_of(is_shuffled: bool) -> Tensor:
        convert = shuffled if is_shuffled else Tensor.clone
        args = [convert(each) if isinstance(each, Tensor) else each for each in call[0]]
        kwargs = {name: convert(each) if isinstance(each, Tensor) else each for name, each in call[1].items()}
        output = module(*args, **kwargs)
        return output[0] if type(output) is tuple else output

    try:
        want = output_of(is_shuffled=False)
        with FarIntoTheRow(shuffled(want).shape[1]):
            return has_only_tokens(shape, want) and agree(output_of(is_shuffled=True), shuffled(want), _TOLERANCE)
    except Exception:  # it needs the batch's shape, or returns something else
        return False
