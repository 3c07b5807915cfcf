"""A language model is scored in one pass over prompt and answer, which is valid only if it cannot look ahead."""

import torch
from transformers import PreTrainedModel

#: The change of a token's logits by later tokens, relative to their change by another token in its place, up to which
#: it may be rounding. The kernels of MoE and quantized layers depend on the whole batch.
_ROUNDING, _FLOAT32_ROUNDING = 0.05, 0.005


@torch.no_grad()
def sees_later_tokens(model: PreTrainedModel, ids: list[int]) -> bool:
    """``ids`` are ordinary tokens, most of them different."""
    tokens = torch.tensor(ids).repeat(11)[:11]
    rows = torch.stack([tokens[:7], torch.cat([tokens[:3], tokens[7:]])]).to(model.device)
    is_exact = model.dtype is torch.float32 and not hasattr(model.config, "quantization_config")

    for length in 7, 6:  # without and with padding, for which attention takes different paths
        mask = (torch.arange(7, device=model.device) < length).long().repeat(2, 1)
        first, second = model.eval()(input_ids=rows, attention_mask=mask, use_cache=False).logits.float()
        change = (first - second).norm(dim=-1).cpu()
        if change[:3].min() > (_FLOAT32_ROUNDING if is_exact else _ROUNDING) * change[3:6].max():
            return True
    return False
