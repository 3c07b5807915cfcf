"""Each decoding mode that transformers has built in gives the same tokens with the backend."""

import pytest
import torch

from decoders import adapted
from support.causal_models import tiny_model
from tsugi_kpool import use_backend

PROMPT = torch.tensor([[7, 8, 9, 7, 8, 9, 7, 8]])
MODES = {
    "greedy": {},
    "sampling": {"do_sample": True, "num_return_sequences": 2},
    "beam search": {"num_beams": 3},
    "beam sampling": {"num_beams": 2, "do_sample": True},
    "assistant": {"assistant_model": True},
    "sampling with an assistant": {"assistant_model": True, "do_sample": True},
    "early exit": {"assistant_early_exit": 1},
    "prompt lookup": {"prompt_lookup_num_tokens": 2},
    "guidance": {"guidance_scale": 2.0},
    "chunked prefill": {"prefill_chunk_size": 7},
    "static cache": {"cache_implementation": "static", "disable_compile": True},
    "no cache": {"use_cache": False},
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("model_type", ["llama", "qwen3"])
def test_tokens_equal_those_of_transformers(model_type, mode):
    model = adapted(model_type, num_hidden_layers=3).eval()

    def generate():
        options = dict(MODES[mode])
        if "assistant_model" in options:
            options["assistant_model"] = tiny_model(model_type)
        torch.manual_seed(0)
        return model.generate(input_ids=PROMPT, max_new_tokens=10, eos_token_id=None, **options)

    want = generate()
    use_backend(model)
    assert generate().equal(want)
