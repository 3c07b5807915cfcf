"""Ways in which users change a Llama-like model. Each takes the causal LM, and pytest's ``monkeypatch``."""

import functools
import inspect
import sys
import textwrap

import torch
import torch.nn.functional as F
from accelerate.hooks import AlignDevicesHook, ModelHook, add_hook_to_module
from torch import nn
from transformers import masking_utils
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from tsugi_kpool.backend.core.plan import original_class


def last_layer(model):
    return model.get_decoder().layers[-1]


def code_of(module):
    return sys.modules[type(module).__module__]


def mix_tokens(hidden):
    return hidden + 0.5 * hidden.roll(1, 1)


def patch_class(monkeypatch, module, change):
    """Wrap the forward of a module's class, as carefully as ``functools.wraps`` allows."""
    plain = original_class(module).forward
    wrapper = functools.wraps(plain)(lambda *args, **kwargs: change(plain(*args, **kwargs)))
    monkeypatch.setattr(original_class(module), "forward", wrapper)


def later_release(function, old, new):
    """Return an edited function of transformers that still looks like the library's own."""
    function = inspect.unwrap(function)
    source = textwrap.dedent(inspect.getsource(function))
    assert old in source
    names = {}
    exec(compile(source.replace(old, new), function.__code__.co_filename, "exec"), function.__globals__, names)
    return names[function.__name__]


class SoftPrompt(nn.Module):
    def __init__(self, embedding):
        super().__init__()
        self.embedding, self.weight = embedding, embedding.weight

    def forward(self, ids):
        vectors = self.embedding(ids)
        return torch.cat([vectors[:, :2] + 1, vectors[:, 2:]], 1)


def soft_prompt(model, monkeypatch):
    model.set_input_embeddings(SoftPrompt(model.get_input_embeddings()))


def neftune_forward(model, monkeypatch):
    """NEFTune scales its noise by the padded length."""
    embedding = model.get_input_embeddings()
    plain = embedding.forward
    embedding.forward = lambda ids: plain(ids) + 3 / ids.shape[1]


def prefix_lm_mask(model, monkeypatch):
    def create(**arguments):
        return masking_utils.create_causal_mask(**arguments, or_mask_function=lambda row, head, query, key: key < 9)

    monkeypatch.setattr(code_of(model.get_decoder()), "create_causal_mask", create)


def bidirectional_mask(model, monkeypatch):
    """Both functions are the library's own, so only the probe can tell."""
    monkeypatch.setattr(masking_utils, "causal_mask_function", masking_utils.bidirectional_mask_function)


def registered_attention(model, monkeypatch):
    def attention(module, query, *others, **options):
        return sdpa_attention_forward(module, 2 * query, *others, **options)

    monkeypatch.setitem(ALL_ATTENTION_FUNCTIONS._global_mapping, "sdpa", attention)


def patched_sdpa(model, monkeypatch):
    plain = F.scaled_dot_product_attention
    patched = functools.wraps(plain)(lambda query, *others, **options: plain(2 * query, *others, **options))
    monkeypatch.setattr(F, "scaled_dot_product_attention", patched)


def noncausal_layer(model, monkeypatch):
    last_layer(model).self_attn.is_causal = False


def patched_norm(model, monkeypatch):
    patch_class(monkeypatch, model.get_decoder().norm, torch.tanh)


def edited_norm(model, monkeypatch):
    """Unsloth and axolotl execute edited source code in the namespace of its module."""
    norm, names = model.get_decoder().norm, {}
    exec("def forward(self, x): return (1 + self.weight) * x.tanh()", vars(code_of(norm)), names)
    monkeypatch.setattr(original_class(norm), "forward", names["forward"])


def patched_mlp(model, monkeypatch):
    patch_class(monkeypatch, last_layer(model).mlp, mix_tokens)


def patched_activation(model, monkeypatch):
    monkeypatch.setattr(F, "silu", functools.wraps(F.silu)(lambda x, inplace=False: x.tanh()))


def other_activation(model, monkeypatch):
    last_layer(model).mlp.act_fn = nn.GELU()


def patched_rotation(model, monkeypatch):
    monkeypatch.setattr(code_of(model.get_decoder()), "rotate_half", lambda x: x.flip(-1))


def other_epsilon(model, monkeypatch):
    norm = last_layer(model).input_layernorm
    setattr(norm, "eps" if hasattr(norm, "eps") else "variance_epsilon", 0.5)


def inserted_normalization(model, monkeypatch):
    """Only layers of torch, which normalize over the tokens."""
    layer = last_layer(model)
    layer.mlp = nn.Sequential(layer.mlp, nn.Softmax(1))


def mixing_hook(model, monkeypatch):
    last_layer(model).mlp.register_forward_hook(lambda module, inputs, output: mix_tokens(output))


def hook_on_an_adapter(model, monkeypatch):
    adapter = last_layer(model).self_attn.o_proj.lora_B["default"]
    adapter.register_forward_hook(lambda module, inputs, output: mix_tokens(output))


def hook_on_the_decoder(model, monkeypatch):
    def hook(module, inputs, output):
        output["last_hidden_state"] = mix_tokens(output.last_hidden_state)

    model.base_model.register_forward_hook(hook)


def hook_on_the_head(model, monkeypatch):
    model.lm_head.register_forward_hook(lambda module, inputs, output: mix_tokens(output))


def hook_that_edits_data(model, monkeypatch):
    def double(module, inputs):
        inputs[0].data.mul_(2)

    last_layer(model).mlp.down_proj.register_forward_pre_hook(double)


def own_accelerate_hook(model, monkeypatch):
    class Mixing(ModelHook):
        def post_forward(self, module, output):
            return mix_tokens(output)

    add_hook_to_module(last_layer(model).mlp, Mixing())


def split_over_devices(model, monkeypatch):
    """Moving a tensor to "cpu:1" copies it, as moving it to a second GPU does."""
    for module in (last_layer(model), model.get_decoder().norm, model.lm_head):
        add_hook_to_module(module, AlignDevicesHook("cpu:1"))


def trained_norms(model, monkeypatch):
    for name, parameter in model.named_parameters():
        if "norm" in name:
            parameter.requires_grad_()


def checkpointing(model, monkeypatch):
    model.gradient_checkpointing_enable()


#: What the report says about packing after each change. None means that the model is still packed.
#: Several changes can be combined in this order.
REASONS = {
    soft_prompt: "SoftPrompt is not a class of transformers, PEFT or torch",
    neftune_forward: "embed_tokens has a forward of its own",
    prefix_lm_mask: "create_causal_mask is replaced by customizations",
    bidirectional_mask: "the probe gave a different result",
    registered_attention: "the attention function 'sdpa' is replaced by customizations",
    patched_sdpa: "functional.scaled_dot_product_attention is replaced by customizations",
    noncausal_layer: "the probe failed on a packed batch",
    patched_norm: "RMSNorm.forward is replaced by customizations",
    edited_norm: "RMSNorm.forward is replaced by edited source code",
    patched_mlp: "MLP.forward is replaced by customizations",
    patched_activation: "functional.silu is replaced by customizations",
    other_activation: None,
    patched_rotation: "rotate_half is replaced by customizations",
    other_epsilon: None,
    mixing_hook: "layers.1.mlp has a hook",
    hook_on_an_adapter: "o_proj.lora_B.default has a hook",
    hook_on_the_decoder: "Model has a hook",
    hook_on_the_head: "with all logits: lm_head has a hook",
    hook_that_edits_data: "down_proj has a hook",
    own_accelerate_hook: "layers.1.mlp has a forward of its own",
    split_over_devices: None,
    trained_norms: None,
    checkpointing: None,
    inserted_normalization: "the probe gave a different result",
}
