"""Generate text without the sampling settings that a model ships with, which would hide what it has learned."""

from typing import Any

import torch


@torch.no_grad()
def generate(
    model: Any, prompt: list[int], stop_ids: list[int], most: int, temperature: float = 0.0, streamer: Any = None
) -> list[int]:
    """Return up to ``most`` new tokens, within the model's context. The last is a stop token if the model has stopped."""
    context = getattr(model.config.get_text_config(), "max_position_embeddings", None) or 0
    most = min(most, context - len(prompt)) if context > len(prompt) else most
    ids = torch.tensor([prompt], device=model.device)
    model.eval()
    output = model.generate(
        input_ids=ids,
        attention_mask=torch.ones_like(ids),
        max_new_tokens=most,
        use_cache=True,
        eos_token_id=stop_ids or None,
        streamer=streamer,
        num_beams=1,
        repetition_penalty=1.0,
        **({"do_sample": True, "temperature": temperature} if temperature else {"do_sample": False}),
    )
    return output[0, len(prompt) :].tolist()
