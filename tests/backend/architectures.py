"""Tiny models of every architecture of transformers, with LoRA on all linear layers, and a batch for each."""

import random
import re

import numpy as np
import torch
import transformers
from peft.tuners import lora
from transformers.models.auto import modeling_auto

from decoders import chats, gradient, with_lora
from support.tiny_configs import shrunk_model
from tsugi_kpool.backend.rewrites.probing.probe import noise


def text(config):
    return {name: chats()[name] for name in ("input_ids", "attention_mask")}


def images(config):
    frames = [4] if hasattr(config, "num_frames") else []
    return {"pixel_values": noise(2, *frames, 3, 64, 64)}


def sound(config):
    if hasattr(config, "conv_dim") and not hasattr(config, "num_mel_bins"):
        return {"input_values": noise(2, 8000)}
    if config.model_type == "whisper":
        return {"input_features": noise(2, config.num_mel_bins, 80)}
    if config.model_type == "audio-spectrogram-transformer":
        return {"input_values": noise(1, config.max_length, config.num_mel_bins)}
    if config.model_type.startswith("moonshine"):
        return {"input_values": noise(2, 8000)}
    names = ("feature_projection_input_dim", "input_feat_per_channel", "num_mel_bins")
    holders = (config, getattr(config, "encoder_config", None))
    width = next(getattr(each, name) for each in holders for name in names if hasattr(each, name))
    return {"input_features": noise(2, 150, width)}


def types_of(*tasks):
    return sorted({name for task in tasks for name in getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING_NAMES")})


#: For each kind of model: the end of its auto class's name, its architectures, and its batch.
KINDS = {
    "decoder": ("ForCausalLM", types_of("CAUSAL_LM"), lambda _: chats()),
    "encoder": ("", types_of("MASKED_LM"), text),
    "classifier": (
        "ForSequenceClassification",
        types_of("MASKED_LM"),
        lambda config: text(config) | {"labels": torch.arange(5) % 2},
    ),
    "encoder-decoder": ("ForSeq2SeqLM", types_of("SEQ_TO_SEQ_CAUSAL_LM"), lambda _: chats()),
    "vision": ("", types_of("IMAGE", "IMAGE_CLASSIFICATION", "OBJECT_DETECTION", "VIDEO_CLASSIFICATION"), images),
    "vision and text": ("", types_of("ZERO_SHOT_IMAGE_CLASSIFICATION"), lambda config: images(config) | text(config)),
    "audio": ("", types_of("AUDIO_CLASSIFICATION", "CTC"), sound),
    "speech": (
        "ForSpeechSeq2Seq",
        types_of("SPEECH_SEQ_2_SEQ"),
        lambda config: sound(config) | {"labels": chats()["labels"][:2], "use_cache": False},
    ),
}


def on_all_layers(base, lora_dropout=0.0):
    head = base.get_output_embeddings() if base.can_generate() else None
    layers = {name: layer for name, layer in base.named_modules() if layer is not head}
    names = [name for name, layer in layers.items() if type(layer).__name__ in ("Linear", "Conv1D")]
    targets = "|".join(name for name in names if not re.search(r"(mixer|mamba)\.out_proj|\.gate$|router", name))
    model = with_lora(base, {"target_modules": targets, "task_type": None})

    # PEFT also adapts the experts of some models, and then refuses dropout in the config.
    for layer in [each for each in model.modules() if lora_dropout and isinstance(each, lora.Linear)]:
        layer.lora_dropout["default"] = torch.nn.Dropout(lora_dropout)
    return model


def seeded_loss(model, batch):
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(0)
    output = model(**batch)
    if output.get("loss") is not None:
        return output.loss

    is_per_token = "attention_mask" in batch and output[0].shape[:-1] == batch["attention_mask"].shape
    first = output[0][batch["attention_mask"].bool()] if is_per_token else output[0]
    return (first - noise(*first.shape)).square().mean()


def gradient_of(model, loss):
    model.zero_grad()
    loss.backward()
    return gradient(model)


def build(kind, model_type, is_wide=False):
    """Return a model with every dropout on and its batch, or None if PEFT trains it in no tiny size."""
    head, _, batch_for = KINDS[kind]
    for with_features in (True, False):
        try:
            base = shrunk_model(model_type, with_features, getattr(transformers, f"AutoModel{head}"), 0.1, is_wide)
            model, batch = on_all_layers(base, lora_dropout=0.1), batch_for(base.config)
            found = gradient_of(model, seeded_loss(model, batch))
        except Exception:
            continue
        if found.isfinite().all() and found.any():
            return model, batch
    return None
