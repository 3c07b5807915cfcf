"""Every causal LM of transformers that builds in a tiny size has the same loss and gradients with all options on."""

import pytest
import torch
import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from decoders import chats, error, step, with_lora
from support import sampling
from support.causal_models import SIZES
from tsugi_kpool import use_backend
from tsugi_kpool.backend import blocks, head

#: Fields that only some configs have. Whatever depends on the position must do so within the batch's length.
SMALL = dict(
    sliding_window=5, use_sliding_window=True, max_window_layers=1, attention_chunk_size=5, floor_scale=5, index_topk=4,
    num_experts=4, num_local_experts=4, n_routed_experts=4, moe_num_experts=4, num_experts_per_tok=2, moe_k=2, n_group=1,
    topk_group=1, moe_intermediate_size=16, shared_expert_intermediate_size=16, first_k_dense_replace=1, kv_lora_rank=8,
    q_lora_rank=8, qk_rope_head_dim=8, qk_nope_head_dim=8, v_head_dim=8, ffn_dim=32, rotary_dim=4,
)  # fmt: skip


def build(model_type):
    usual = transformers.AutoConfig.for_model(model_type)
    fields = SIZES | {name: value for name, value in SMALL.items() if hasattr(usual, name)}
    config = transformers.AutoConfig.for_model(model_type, **fields | {"num_key_value_heads": 4})
    rope = getattr(config, "rope_parameters", None) or {}
    if "llama_4_scaling_beta" in rope:
        rope["original_max_position_embeddings"] = 5
    with torch.device("meta"):
        assert transformers.AutoModelForCausalLM.from_config(config).num_parameters() < 2e7
    torch.manual_seed(0)
    return with_lora(transformers.AutoModelForCausalLM.from_config(config)).eval()


@pytest.mark.long("builds many architectures")
@pytest.mark.filterwarnings("ignore")
def test_every_architecture(monkeypatch):
    monkeypatch.setitem(blocks._MIN_ELEMENTS, True, 0)
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)
    tested, packed, chunked, wrong = 0, 0, 0, {}
    model_types = sampling.sample(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, 30, "architectures")
    for model_type in model_types:
        try:
            model = build(model_type)
            model.get_base_model().training = True  # for logits=False, without dropout
            want, want_gradient = step(model, chats())
        except Exception:  # these sizes do not suit it, or it has none of the usual layers
            continue
        report = use_backend(model, packing=True, logits=False)
        try:
            got, got_gradient = step(model, chats())
            assert error(got.loss, want.loss) < 1e-4 and error(got_gradient, want_gradient) < 2e-3
        except Exception as failure:
            wrong[model_type] = repr(failure)[:200]
            continue
        tested, packed, chunked = tested + 1, packed + (report.packed_share < 1), chunked + (got.logits is None)
    print(f"{tested} architectures, {packed} packed, {chunked} without logits")
    assert not wrong, "\n".join(map(str, wrong.items()))
    share = 1 if sampling.EXHAUSTIVE else 0.1  # about 1/6 of the architectures, less a margin for the draw
    assert tested > 90 * share and packed > 50 * share and chunked > 70 * share
