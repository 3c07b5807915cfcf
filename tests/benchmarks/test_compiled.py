"""A compiled contender runs compiled code, and leaves the eager ones as they are."""

import pytest
import torch
from torch._dynamo.testing import CompileCounter

from benches.finetuning import sft
from benches.steps import families
from benches.steps.compiled import compile_layers
from benches.steps.family_models import Family, adapted_model, batch_for

SIZES = dict(hidden_size=16, intermediate_size=16, num_attention_heads=2, num_hidden_layers=4, vocab_size=4096)


@pytest.fixture
def compiler():
    """Counts the graphs, and runs them without generating code. Restores the limit that ``compile_layers`` sets."""
    counter = CompileCounter()
    with torch.compiler.set_stance(force_backend=counter), torch._dynamo.config.patch(recompile_limit=8):
        yield counter
    torch.compiler.reset()


@pytest.mark.long("traces a model")
@pytest.mark.parametrize(("model_type", "task", "graphs"), [("llama", "text", 3), ("mpnet", "embedding", 2)])
@pytest.mark.sample(2, of="compiled layers")
def test_layers_and_lengths_share_their_graphs(compiler, model_type, task, graphs):
    """The first layer has its own graph, because its input needs no gradient. So has the loss of a decoder."""
    family = Family(model_type, SIZES, task)
    batches = [batch_for(family, [11, 5, 5]), batch_for(family, [7, 5, 5])]
    eager = families.Contender(family, adapted_model(family), batches)
    compiled = families.compile_peer(eager)

    expected = eager.gradient()
    assert compiler.frame_count == graphs
    torch.testing.assert_close(compiled.gradient(), expected)


def test_model_without_layers_is_refused():
    with pytest.raises(ValueError, match="model is a Linear"):
        compile_layers(torch.nn.Linear(2, 2), dynamic=False)


def test_steps_that_compile_are_not_timed():
    steps = [sft.Progress(100, 60, 2), sft.Progress(200, 62, 2), sft.Progress(210, 99, 4), sft.Progress(310, 102, 4)]
    assert sft.tokens_per_second(steps) == 200 / 5
    with pytest.raises(ValueError, match="none of the 2 steps"):
        sft.tokens_per_second(steps[1:3])
