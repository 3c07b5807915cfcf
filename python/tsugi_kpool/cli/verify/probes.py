"""The local reference model for ``verify``, and probe adapters that change one layer type each.

A probe has the rank, ``lora_alpha`` and patterns of the user's adapter, and random weights strong enough to show in the output.
"""

import contextlib
import copy
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import peft
import torch
from peft import PeftModel
from peft.tuners.lora import LoraLayer
from peft.tuners.lora.layer import ParamWrapper
from peft.utils.other import AuxiliaryTrainingWrapper
from safetensors.torch import save_file
from torch import Tensor

from .logprobs import rms

PROBE_EFFECT = 1.5  # target RMS change of the top log-probabilities
Prompts = list[list[int]]
Transposition = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]

#: Ways in which inference engines have misread A and B.
TRANSPOSITIONS: tuple[Transposition, ...] = (
    lambda A, B: (B.T, A.T),
    lambda A, B: (_column_major(A), B),
    lambda A, B: (A, _column_major(B)),
    lambda A, B: (_column_major(A), _column_major(B)),
)


def _column_major(matrix: Tensor) -> Tensor:
    """Read row-major memory as column-major."""
    return matrix.reshape(matrix.shape[1], matrix.shape[0]).T


def _factors(layer: LoraLayer, adapter: str) -> tuple[Tensor, Tensor]:
    if adapter in layer.lora_embedding_A:
        return layer.lora_embedding_A[adapter], layer.lora_embedding_B[adapter]
    return layer.lora_A[adapter].weight, layer.lora_B[adapter].weight


def _leaf(path: str) -> str:
    return path.rpartition(".")[2]


@dataclass
class Probe:
    """An adapter of the reference model."""

    name: str  # in PEFT
    layers: list[LoraLayer]  # those that it changes
    layer_type: str | None = None  # such as "q_proj"; None for the user's adapter


class Reference:
    """Computes with PEFT what a server should return, as tables of [prompts, vocabulary] next-token log-probabilities."""

    def __init__(self, model: PeftModel, prompts: Prompts):
        self.model, self.prompts = model.eval(), prompts
        name = model.active_adapter
        self.config = model.peft_config[name]
        modules = dict(model.get_base_model().named_modules())
        self.paths = {path for path in modules if ".lora_" not in path and ".base_layer" not in path}
        layers = {path: m for path, m in modules.items() if isinstance(m, LoraLayer) and name in m.scaling}
        self.adapter = Probe(name, list(layers.values()))
        # Experts get no probe; they are checked as part of the whole adapter.
        self.layers = {path: layer for path, layer in layers.items() if not isinstance(layer, ParamWrapper)}
        self.layer_types = sorted(set(map(_leaf, self.layers)))
        self.base = self.base_logprobs(prompts)

    @torch.no_grad()
    def _forward(self, prompts: Prompts) -> Tensor:
        longest = max(map(len, prompts))
        # The model is causal, so right padding needs no mask.
        ids = torch.tensor([[*prompt, *[prompt[-1]] * (longest - len(prompt))] for prompt in prompts])
        logits = self.model(input_ids=ids.to(next(self.model.parameters()).device)).logits
        last = logits[range(len(prompts)), [len(prompt) - 1 for prompt in prompts]]
        return last.float().log_softmax(-1).cpu()

    def base_logprobs(self, prompts: Prompts) -> Tensor:
        with self.model.disable_adapter():
            return self._forward(prompts)

    def logprobs(self, probe: Probe, factor: float = 1.0) -> Tensor:
        """Apply only this adapter, with its scaling multiplied by ``factor``."""
        self.model.set_adapter(probe.name)
        with contextlib.ExitStack() as stack:
            for layer in probe.layers:
                stack.callback(layer.scaling.update, dict(layer.scaling))
                layer.scaling[probe.name] *= factor
            return self._forward(self.prompts)

    def lora_only(self) -> Tensor:
        """Apply the user's adapter without its ``modules_to_save`` and trained tokens."""
        self.model.set_adapter(self.adapter.name)
        with contextlib.ExitStack() as stack:
            for module in self.model.modules():
                if isinstance(module, AuxiliaryTrainingWrapper):
                    stack.callback(module.enable_adapters, True)
                    module.enable_adapters(False)
            return self._forward(self.prompts)

    def transposed(self, probe: Probe, transpose: Transposition) -> Tensor | None:
        """Apply the probe with A and B misread, or return None if their shapes rule that mistake out."""
        with contextlib.ExitStack() as stack:
            for layer in probe.layers:
                factors = _factors(layer, probe.name)
                try:
                    misread = transpose(*(factor.data for factor in factors))
                except RuntimeError:
                    return None
                for factor, new in zip(factors, misread):
                    if new.shape != factor.shape:
                        return None
                    stack.callback(setattr, factor, "data", factor.data)
                    factor.data = new.contiguous()
            return self.logprobs(probe)

    @torch.no_grad()
    def add_probe(self, layer_type: str) -> Probe:
        """Add a probe for one layer type, and calibrate its strength.

        The probe also has zero weights on the adapted siblings of these layers. Engines fuse siblings, such as q, k and v,
        and SGLang fails on or skips an incomplete group.
        """
        changed = [path for path in self.layers if _leaf(path) == layer_type]
        parents = {path.rpartition(".")[0] for path in changed}
        targets = {path for path in self.layers if path.rpartition(".")[0] in parents}
        leaves = set(map(_leaf, targets))
        config = copy.deepcopy(self.config)
        config.modules_to_save, config.bias, config.inference_mode = None, "none", True
        config.trainable_token_indices = config.target_parameters = config.exclude_modules = None
        config.layers_to_transform = config.layers_pattern = None
        config.init_lora_weights, config.ensure_weight_tying = True, False
        config.target_modules = leaves if targets == {p for p in self.paths if _leaf(p) in leaves} else targets
        probe = Probe(f"probe{len(self.model.peft_config)}", [self.layers[path] for path in changed], layer_type)
        self.model.add_adapter(probe.name, config)
        for path in targets:
            for factor in _factors(self.layers[path], probe.name):
                factor.zero_()
        generator = torch.Generator().manual_seed(0)
        for layer in probe.layers:
            A, B = _factors(layer, probe.name)
            weight = layer.get_base_layer().weight
            A.copy_(torch.randn(A.shape, generator=generator) / A.shape[1] ** 0.5)
            size = weight.float().norm() / min(weight.shape) ** 0.5 / layer.scaling[probe.name] / B.shape[1] ** 0.5
            B.copy_(torch.randn(B.shape, generator=generator) * size.cpu() / 8)
        top = self.base.topk(20).indices
        for _ in range(5):
            effect = rms((self.logprobs(probe) - self.base).gather(1, top))
            if PROBE_EFFECT / 2 <= effect <= 2 * PROBE_EFFECT:
                break
            # Scale by a power of two, so that every run writes the same probes.
            power = max(-6, min(6, round(math.log2(PROBE_EFFECT / max(effect, 1e-4)))))
            for layer in probe.layers:
                _factors(layer, probe.name)[1].mul_(2.0**power)
        return probe

    def save(self, probe: Probe, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        tensors = peft.get_peft_model_state_dict(self.model, adapter_name=probe.name, save_embedding_layers=False)
        save_file({name: t.contiguous().cpu() for name, t in tensors.items()}, folder / "adapter_model.safetensors")
        self.model.peft_config[probe.name].save_pretrained(folder)
