"""Steps of generation with one operator call per layer give PEFT's logits, whatever changes between them."""

import contextlib
import copy
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, DynamicCache

from decoders import adapted, chats, error
from support.causal_models import save_model
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.generation import step
from tsugi_kpool.finetuning.models.checkpoint import Checkpoint
from tsugi_kpool.finetuning.models.generation import PromptCache, generate

PROMPTS = {name: chats("left")[name] for name in ("input_ids", "attention_mask")}


@pytest.fixture
def layer_calls(monkeypatch):
    """Collects the arguments of the operator's calls."""
    calls, native = [], step.native
    monkeypatch.setattr(step, "native", lambda op, *arguments: calls.append(arguments) or native(op, *arguments))
    return calls


def logits(model, prompts=PROMPTS, **options):
    settings = dict(max_new_tokens=4, min_new_tokens=4, do_sample=False, output_logits=True)
    return torch.stack(model.eval().generate(**prompts, **settings | options, return_dict_in_generate=True).logits)


def compare(model, tolerance=1e-5, **options):
    want = logits(model, **options)
    report = use_backend(model)
    assert error(logits(model, **options), want) < tolerance
    return report


@pytest.mark.parametrize(
    ("model_type", "fields"),
    [
        ("llama", {}),
        ("llama", dict(attention_bias=True, mlp_bias=True, head_dim=6, intermediate_size=77, num_key_value_heads=4)),
        ("mistral", dict(sliding_window=None)),
        ("qwen2", {}),
        ("qwen3", {}),
        ("mistral", dict(sliding_window=3)),
        ("gemma3_text", dict(sliding_window=26)),
        ("gemma4_text", dict(hidden_size_per_layer_input=0, num_kv_shared_layers=0, attention_k_eq_v=True)),
        ("lfm2", dict(conv_bias=True)),
        *((model_type, {}) for model_type in ("gemma3", "gemma4", "qwen3_5", "qwen3_vl", "mistral3")),
    ],
)
@pytest.mark.parametrize("options", [{}, {"num_beams": 2}, {"prompts": {"input_ids": torch.tensor([[5, 6]])}}])
def test_steps_match_peft(model_type, fields, options, layer_calls):
    model = adapted(model_type, **fields)
    for name, tensor in model.state_dict().items():
        tensor += 0.2 * torch.randn(tensor.shape) * (tensor.ndim == 1) - 5 * ("dt_bias" in name)
    report = compare(model, **options)

    depth = model.config.get_text_config().num_hidden_layers
    assert report.rewrites["generation"] == "" and len(layer_calls) == depth * (1 + 3)  # the probe and three steps
    assert {layer.fast_calls for layer in report.layers if "vis" not in layer.name} == {4}


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("model_type", ["llama", "qwen3_5", "lfm2"])
def test_16_bit_steps_are_as_close_to_float32_as_pefts(model_type, autocast, layer_calls):
    model, options = adapted(model_type), {"max_new_tokens": 2, "min_new_tokens": 2, "sequence_bias": [[[7], 1e3]]}
    exact = logits(model, **options)[1]
    model = model if autocast else model.bfloat16()
    with torch.autocast("cpu", enabled=autocast):
        want = logits(model, **options)[1]
        use_backend(model)
        assert error(logits(model, **options)[1], exact) < 1.5 * error(want, exact) and len(layer_calls) == 4


@pytest.mark.parametrize(
    ("model_type", "fields", "lora", "reason"),
    [
        ("llama", dict(hidden_act="gelu"), {}, "no fused step for the activation GELUActivation"),
        ("olmo2", {}, {}, "no fused step for Olmo2Model"),
        ("llama", {}, dict(use_dora=True), "an adapter is not plain LoRA; call merge_and_unload()"),
    ],
)
@pytest.mark.filterwarnings("ignore:tsugi_kpool cannot use")
def test_other_models_keep_their_own_code(model_type, fields, lora, reason, layer_calls):
    report = compare(adapted(model_type, lora=lora, **fields))
    assert report.rewrites.get("generation") == reason and len(layer_calls) <= 2


@pytest.mark.parametrize(
    ("quantization", "width"),
    [
        (dict(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True), 192),
        (dict(load_in_4bit=True, bnb_4bit_quant_type="fp4"), 78),
        (dict(load_in_8bit=True), 78),
    ],
)
def test_quantized_steps_match_peft_on_the_dequantized_weights(quantization, width, layer_calls, tmp_path):
    folder = save_model(tmp_path, intermediate_size=width, attention_bias=True)
    plain = AutoModelForCausalLM.from_pretrained(folder)
    base = AutoModelForCausalLM.from_pretrained(folder, quantization_config=BitsAndBytesConfig(**quantization))
    base.save_pretrained(tmp_path / "quantized")
    dequantized = Checkpoint(str(tmp_path / "quantized"), torch.float32)
    for name, module in base.named_modules():
        if name.endswith("proj"):
            plain.get_submodule(name).weight.data = dequantized[f"{name}.weight"]
        if name.endswith("v_proj"):
            plain.get_submodule(name).bias.data = module.bias.data.normal_()

    def adapt(model):
        torch.manual_seed(0)
        return get_peft_model(model, LoraConfig(target_modules=["q_proj", "down_proj"], init_lora_weights=False))

    theirs, ours = adapt(plain), adapt(base)
    report = use_backend(ours)
    for prompts in PROMPTS, {"input_ids": torch.tensor([[5, 6]])}:
        assert error(logits(ours, prompts), logits(theirs, prompts)) < 1e-4
    assert report.rewrites["generation"] == "" and len(layer_calls) == base.config.num_hidden_layers * (1 + 2 * 3)


def layer(model):
    return model.get_base_model().model.layers[1]


def with_second_adapter(model):
    torch.manual_seed(0)
    model.add_adapter("second", LoraConfig(r=3, target_modules=["v_proj"], init_lora_weights=False))
    model.base_model.set_adapter(["default", "second"])


CHANGES = {
    "disabled": lambda model: model.base_model.disable_adapter_layers(),
    "merged": lambda model: model.merge_adapter(),
    "merged and disabled": lambda model: (model.merge_adapter(), model.base_model.disable_adapter_layers()),
    "scaled": lambda model: layer(model).mlp.up_proj.set_scale("default", 3.0),
    "second adapter": with_second_adapter,
    "hook on a layer": lambda model: layer(model).register_forward_hook(lambda _, __, y: y.flip(-1)),
    "hook on a base layer": lambda model: layer(model).mlp.up_proj.base_layer.register_forward_hook(lambda *x: -x[2]),
    "weight": lambda model: layer(model).mlp.down_proj.weight.data.mul_(2),
}


@pytest.mark.parametrize("change", CHANGES)
@torch.no_grad()
def test_a_change_between_two_steps_takes_effect(change):
    def last_step(model):
        cache = DynamicCache()
        for ids in ([[5, 6, 7]], [[8]]):
            model(torch.tensor(ids), past_key_values=cache, use_cache=True)
        CHANGES[change](model)
        return model(torch.tensor([[9]]), past_key_values=cache, use_cache=True).logits

    theirs = adapted().eval()
    ours = copy.deepcopy(theirs)
    use_backend(ours)
    assert error(last_step(ours), last_step(theirs)) < 1e-5


@pytest.mark.parametrize(
    "model_type", ["llama", "gemma3", "gemma4", "qwen3_5", "lfm2", "granitemoehybrid", "falcon_mamba"]
)
def test_a_conversation_computes_only_its_new_tokens(model_type):
    model, cache, lengths, seen = adapted(model_type), PromptCache(), [], []
    first = [*range(5, 35)]
    with use_backend(model):
        second = [*first, *generate(model, first, [], 3, cache=cache), *range(40, 60)]
    # The third prompt lacks the end of the second, as after a chat template has dropped a <think> block.
    prompts = [second, [*second[:-4], 12, 13], [*first[:4], 12, 13], [14, 15]]

    model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: lengths.append(ids[0].shape[1]))
    model.get_output_embeddings().register_forward_hook(lambda *arguments: seen.append(arguments[2]))
    computed = []
    for prompt in prompts:
        generate(model, prompt, [], 1)
        want = seen[-1]
        lengths.clear()
        with use_backend(model):
            generate(model, prompt, [], 1, cache=cache)
        assert error(seen[-1], want) < 1e-4
        computed.append(sum(lengths))

    if model_type != "falcon_mamba":  # which continues its cache only in some versions of transformers
        assert computed == ([21, 2, 2, 2] if model_type == "llama" else [21, 14, 6, 2])


def fused_steps(report):
    return report.rewrite_calls["generation"].fast_calls


@pytest.mark.parametrize("targets", ["all-linear", ["q_proj", "v_proj"]])
def test_a_step_draws_the_dropout_masks_of_the_separate_layers(targets):
    settings = dict(lora_dropout=0.3, target_modules=targets)
    model = adapted(lora=settings)
    model.add_adapter("second", LoraConfig(r=3, init_lora_weights=False, **settings))
    model.base_model.set_adapter(["default", "second"])
    report = use_backend(model.train())

    def last_step(mode, seed):
        torch.manual_seed(0)
        model(torch.tensor([[5, 6], [7, 8]]), past_key_values=(cache := DynamicCache()), use_cache=True)
        torch.manual_seed(seed)
        with mode():
            return model(torch.tensor([[9], [9]]), past_key_values=cache, use_cache=True).logits

    want = last_step(torch.enable_grad, 1)
    assert error(last_step(torch.no_grad, 1), want) < 1e-5 < 1e-2 < error(last_step(torch.no_grad, 2), want)
    assert fused_steps(report) == 2


@pytest.mark.long("builds a deep model")
def test_the_probe_holds_at_the_depth_and_head_width_of_gemma_4():
    layers = dict(num_hidden_layers=36, layer_types=["sliding_attention", "full_attention"] * 18)
    model = adapted("gemma4_text", lora={"target_modules": ["q_proj"]}, head_dim=256, global_head_dim=512, **layers)
    report = use_backend(model)
    logits(model, {"input_ids": torch.tensor([[5, 6]])})
    assert fused_steps(report) == 3


def test_a_call_for_hidden_states_leaves_later_steps_fused():
    model = adapted()
    model(**PROMPTS, output_hidden_states=True)
    assert fused_steps(report := compare(model)) == 3

    logits(model, output_hidden_states=True)
    assert report.rewrite_calls["generation"].fallback_calls == {"the step has output_hidden_states": 3}


@pytest.mark.parametrize("is_disabled", [False, True])
@pytest.mark.parametrize("saved", [["q_norm", "k_norm"], ["norm"], ["mlp"], ["o_proj"], ["embed_tokens", "lm_head"]])
@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
def test_steps_use_the_modules_to_save(saved, is_disabled):
    model = adapted("qwen3", lora=dict(target_modules=["q_proj"], modules_to_save=saved))
    for name, parameter in model.named_parameters():
        parameter.data += 0.2 * torch.randn(parameter.shape) * ("modules_to_save" in name)
    with model.disable_adapter() if is_disabled else contextlib.nullcontext():
        assert fused_steps(compare(model)) == 3


def is_plain(model):
    return not any(hasattr(module, "_tsugi_peft_class") for module in model.modules())


def test_a_merged_model_is_accelerated_only_while_it_generates(layer_calls):
    want = logits(model := adapted())
    use_backend(model)
    merged = model.merge_and_unload()
    with ThreadPoolExecutor(3) as threads:
        assert all(error(got, want) < 1e-4 for got in threads.map(logits, [merged] * 3))
    assert len(layer_calls) >= 2 * 3 * 3 and is_plain(merged)

    with pytest.raises(ValueError, match="no_such_option"):
        logits(merged, no_such_option=1)
    assert is_plain(merged)

    layer_calls.clear()
    use_backend(merged, "peft")
    assert error(logits(merged), want) < 1e-4 and not layer_calls


@pytest.mark.filterwarnings("error:use_backend")
def test_use_backend_accelerates_a_merged_model(tmp_path):
    merged = adapted().merge_and_unload()
    assert fused_steps(compare(merged)) == 3

    merged.save_pretrained(tmp_path)
    with pytest.warns(UserWarning, match="no LoRA layer, so only its other layers are accelerated"):
        assert fused_steps(compare(loaded := AutoModelForCausalLM.from_pretrained(tmp_path))) == 3
    assert not is_plain(loaded)


@pytest.mark.parametrize("caller", ["nobody", "logits processor", "hook"])
def test_generate_reads_the_layers_once_unless_other_code_could_change_them(caller, monkeypatch):
    model = adapted("llama")
    use_backend(model)
    logits(model)
    readings, read = [], step._read
    monkeypatch.setattr(step, "_read", lambda *arguments: readings.append(arguments) or read(*arguments))

    if caller == "hook":
        model.get_output_embeddings().register_forward_hook(lambda *_: None)
    logits(model, logits_processor=[lambda _, scores: scores] if caller == "logits processor" else None)
    assert len(readings) == (1 if caller == "nobody" else 3)
