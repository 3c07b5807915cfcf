"""The operators of a step of generation check their arguments. ``test_generation_step.py`` has whole models."""

import random

import pytest
import torch

from tsugi_kpool.backend.rewrites.generation.program import (
    SIGMOID,
    SILU,
    Clamped,
    Input,
    Layout,
    Linear,
    Program,
    Stacked,
    X,
)

ROWS, WIDTH = 2, 24


def every_step():
    """Return the arguments of a program with every kind of step, and with work for several threads."""
    torch.manual_seed(0)

    def linear(outputs, inputs=WIDTH):
        adapters = [torch.randn(3, inputs)], [torch.randn(outputs, 3)], [0.1], 0.2
        return Linear(torch.randn(outputs, inputs) / inputs**0.5, torch.randn(outputs), adapters)

    def stacked(layout, outputs, inputs, experts=10):
        shapes = {Layout.ROWS: [(outputs, inputs)], Layout.COLUMNS: [(inputs, outputs)]}
        parts = [torch.randn(experts * p, q) / 5 for p, q in shapes.get(layout, [(outputs // 2, inputs)] * 2)]
        adapters = [torch.randn(experts * 2, inputs)], [torch.randn(outputs, 2 * experts)], [0.1], 0.0
        return Stacked(layout, parts, torch.randn(experts, outputs), adapters)

    program = Program()
    q, kv, a, b, wide = program.project(
        program.norm(X, 8, torch.ones(8), True, 1e-3), [*map(linear, (16, 16, 2, 2, 9000))]
    )
    attended = program.attend(program.rotate(q, 8), program.split(kv, 8, 2), 0.3, sinks=torch.randn(2))
    convolved = program.convolve(attended, torch.randn(16, 1, 3), torch.randn(16), SILU)
    mixed = program.delta_rule(convolved, a, b, 1, torch.randn(2), torch.randn(2))
    gated = program.multiply(mixed, program.load(Input.EMBEDDING, mixed), SIGMOID)
    total = program.add(*program.project(gated, [linear(WIDTH, 10)]), *program.project(wide, [linear(WIDTH, 9000)]))
    weights = program.route(program.round(program.times(gated, 0.5), torch.bfloat16), 3, normalizes=True)
    total = program.weigh(program.scale(total, torch.rand(WIDTH)), *program.project(total, [linear(1)]))
    for gate, first, second in [
        (SILU, Layout.HALVES, Layout.ROWS),
        (Clamped(2, 1), Layout.INTERLEAVED, Layout.COLUMNS),
    ]:
        total = program.experts(total, weights, 900, gate, [stacked(first, 1800, WIDTH), stacked(second, WIDTH, 900)])
    program.scale(total, torch.ones(1))

    shapes = [(1, 4), (1, 4), (1, 5, 8), (1, 5, 8), (6,), (48,), (2, 3, 5), (1, 10)]
    inputs = [torch.randn(ROWS, *shape) for shape in shapes]
    return [torch.randn(ROWS, 1, WIDTH), program.code, program.numbers, program.weights, inputs, [1, 2] * program.draws]


def test_the_thread_count_changes_no_bit_and_no_argument_changes():
    arguments, before = every_step(), torch.get_num_threads()
    try:
        results = [torch.set_num_threads(threads) or torch.ops.tsugi._decode(*arguments) for threads in (1, 3)]
    finally:
        torch.set_num_threads(before)
    torch.testing.assert_close(*results, rtol=0, atol=0)
    torch.testing.assert_close(arguments, every_step(), rtol=0, atol=0)


def spoiled(argument):
    if torch.is_tensor(argument):
        yield from (argument[..., :-1], argument.double(), argument[None])
    elif isinstance(argument, list):
        yield argument[:-1]
        for index, item in enumerate(argument):
            yield from ([*argument[:index], wrong, *argument[index + 1 :]] for wrong in spoiled(item))


def test_every_tensor_list_and_rate_is_checked():
    operator, arguments = torch.ops.tsugi._decode, every_step()
    operator(*arguments)
    for wrong in [*spoiled(arguments)][1:]:
        with pytest.raises(RuntimeError, match="_decode: .*must"):
            operator(*wrong)

    for rate in (1.0, -0.1, float("nan")):
        arguments[2][1] = rate
        with pytest.raises(RuntimeError, match=r"dropout.* in \[0, 1\)"):
            operator(*arguments)


def test_any_code_runs_or_is_refused():
    (x, code, *others), dice, refused = every_step(), random.Random(0), 0
    for _ in range(1000):
        changed = [*code]
        changed[dice.randrange(len(code))] = dice.choice([-1, 2**62, *range(17)])
        try:
            assert torch.ops.tsugi._decode(x, changed, *others)[0].shape == x.shape
        except RuntimeError as error:
            assert "must" in str(error)
            refused += 1
    assert 500 < refused < 1000
