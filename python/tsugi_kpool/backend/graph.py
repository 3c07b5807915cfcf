"""An Inductor pass that fuses LoRA layers with the same input: the compiled counterpart of ``shared_input.py``.

It runs on forward and backward graphs. Calls that cannot be fused are left unchanged.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch._inductor import config
from torch._inductor.custom_graph_pass import CustomGraphPass, get_hash_for_files
from torch._inductor.pattern_matcher import stable_topological_sort
from torch.fx import Graph, Node
from torch.fx.experimental.symbolic_shapes import size_hint

from . import shared_input

_ops: Any = torch.ops.tsugi
_add, _slice = torch.ops.aten.add.Tensor, torch.ops.aten.slice.Tensor
_convert = torch.ops.prims.convert_element_type.default


class _FuseSharedInput(CustomGraphPass):
    def __call__(self, graph: Graph) -> None:
        for target, is_plain, replace in (
            (_ops._lora_apply.default, _is_plain_forward, _replace_forward),
            (_ops._lora_backward.default, _is_plain_backward, _replace_backward),
        ):
            for group in _groups(graph, target, is_plain):
                replace(graph, group)
                # Users of the group's earlier results now precede the fused call, and _groups needs a sorted graph.
                stable_topological_sort(graph)
        graph.eliminate_dead_code()

    def uuid(self) -> bytes:
        return get_hash_for_files((__file__, str(shared_input.__file__)))


def share() -> None:
    """Install the pass, unless another post-grad pass is already set."""
    if config.post_grad_custom_post_pass is None:
        config.post_grad_custom_post_pass = _FuseSharedInput()


def _is_plain_forward(args: tuple) -> bool:
    base, _, weight, _, _, _, _, dropout_p, *others = args
    return base is None and weight is not None and dropout_p == 0.0 and not any(others[:3])


def _is_plain_backward(args: tuple) -> bool:
    _, x, h, weight, _, _, _, dropout_p, rng, need_x, need_A, need_B, *others = args
    needs_all = need_x and need_A and need_B and None not in (x, h, weight)
    return needs_all and dropout_p == 0.0 and rng is None and not any(others[:2])


def _groups(graph: Graph, target: Any, is_plain: Callable[[tuple], bool]) -> Iterator[list[Node]]:
    """Yield maximal fusable groups of at least two calls of ``target`` with the same x."""
    by_input: dict[Node, set[Node]] = {}
    for node in graph.find_nodes(op="call_function", target=target):
        if is_plain(node.args):
            x = node.args[1].meta["val"]
            if shared_input.is_read_once(x.device.type, size_hint(x.numel(), 0)):
                by_input.setdefault(node.args[1], set()).add(node)
    for nodes in by_input.values():
        while len(nodes) > 1:
            group = _fusable(graph, nodes)
            nodes = nodes.difference(group)
            if len(group) > 1:
                yield group


def _fusable(graph: Graph, nodes: set[Node]) -> list[Node]:
    """Return the first of ``nodes`` and those that can be fused with it. No member depends on another's result."""
    group: list[Node] = []
    after: set[Node] = set()  # the group and its dependents
    A: list[torch.Tensor] = []
    left = len(nodes)
    for node in graph.nodes:
        needs_one = not after.isdisjoint(node.all_input_nodes)
        if node in nodes:
            left -= 1
            own = _values(node, 4)
            if not A or (not needs_one and own[0].dtype is A[0].dtype and shared_input.fit_together(A + own)):
                group.append(node)
                A += own
        if needs_one or node in group:
            after.add(node)
        if left == 0:
            break
    return group


def _values(node: Node, argument: int) -> list[torch.Tensor]:
    factors: Any = node.args[argument]
    return [factor.meta["val"] for factor in factors]


def _fused_call(graph: Graph, group: list[Node], target: Any, *args: Any) -> list[Node]:
    """Insert one fused call for the group and return its results."""
    counts = [len(node.args[4]) for node in group]  # type: ignore[arg-type]
    A, B, scaling = ([item for node in group for item in node.args[i]] for i in (4, 5, 6))  # type: ignore[union-attr]
    call = graph.call_function(target, (*args, A, B, scaling, counts))
    return [_item(graph, call, index) for index in range(len(target._schema.returns))]


def _item(graph: Graph, node: Node, index: int) -> Node:
    return graph.call_function(operator.getitem, (node, index))


def _getitems(node: Node) -> dict[int, Node]:
    """Return a node's getitem users by index."""
    return {user.args[1]: user for user in node.users}  # type: ignore[misc]


def _replace_forward(graph: Graph, group: list[Node]) -> None:
    x, weights, biases = group[0].args[1], [node.args[2] for node in group], [node.args[3] for node in group]
    with graph.inserting_before(group[-1]):
        every_y, every_h = _fused_call(graph, group, _ops._lora_linears.default, x, weights, biases)
        end = 0
        for i, node in enumerate(group):
            begin, end = end, end + sum(a.shape[0] for a in _values(node, 4))
            own = _item(graph, every_y, i), graph.call_function(_slice, (every_h, -1, begin, end))
            for index, result in _getitems(node).items():
                result.replace_all_uses_with(own[index])


def _replace_backward(graph: Graph, group: list[Node]) -> None:
    parts = [_getitems(node).get(0) for node in group]
    total = None if None in parts else _sum_of(parts)  # type: ignore[arg-type]
    if total is None:
        return
    x, grads, h, weights = group[0].args[1], *([node.args[index] for node in group] for index in (0, 2, 3))
    with graph.inserting_before(group[-1]):
        dx, *every = _fused_call(graph, group, _ops._lora_linears_backward.default, grads, x, h, weights)
        dtype = total.meta["val"].dtype
        if dtype is not x.meta["val"].dtype:  # type: ignore[union-attr]
            dx = graph.call_function(_convert, (dx, dtype))
        total.replace_all_uses_with(dx)
        begin = 0
        for node in group:
            for index, factors in _getitems(node).items():
                for k, result in _getitems(factors).items() if index > 0 else ():
                    result.replace_all_uses_with(_item(graph, every[index - 1], begin + k))
            begin += len(node.args[4])  # type: ignore[arg-type]


def _sum_of(parts: list[Node]) -> Node | None:
    """Return the node in which autograd sums exactly these gradients, or None if they have any other use."""

    def user(node: Node) -> Node | None:
        return next(iter(node.users)) if len(node.users) == 1 else None

    # Under autocast, each gradient is first cast to x's dtype.
    left = {after if (after := user(part)) is not None and after.target is _convert else part for part in parts}
    while len(left) > 1:
        for node in left:
            total = user(node)
            if total is not None and total.target is _add and not total.kwargs:
                terms = {*total.args}
                if len(terms) == 2 and terms <= left and all(user(term) is total for term in terms):  # type: ignore[arg-type]
                    left = left - terms | {total}
                    break
        else:
            return None
    return left.pop()
