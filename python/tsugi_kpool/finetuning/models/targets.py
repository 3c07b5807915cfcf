"""Add a new LoRA adapter to the layers of a model's language model that the user's names select.

``all-linear`` combines with other names, as in ``--lora-target-modules all-linear lm_head``. In an MoE model,
``experts`` selects the routed experts. So do ``gate_proj``, ``up_proj`` and ``down_proj``, except with dropout or DoRA,
which PEFT does not offer for them. In Mamba models, ``all-linear`` leaves out ``out_proj``.
"""

from collections.abc import Collection
from typing import Any

from peft import LoraConfig, get_peft_model
from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers
from torch import nn
from transformers.pytorch_utils import Conv1D

from ...util.texts import first_line
from ..config import FinetuneConfig
from ..console import Console
from ..errors import FinetuneError

_ALL = "all-linear"
#: The name that selects all matrices of the routed experts.
_EXPERTS = "experts"
_USUAL = {"q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"}
#: Model types whose fused Mamba kernels read the weight of ``out_proj``, so that PEFT refuses to adapt it.
_MAMBA = {"falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h"}


def add_adapter(
    base: Any, options: FinetuneConfig, console: Console, by_peft: bool = False, excluded: Collection[str] = ()
) -> Any:
    """``excluded`` are layers and parameters that "all-linear" leaves out."""
    names = [name for given in options.lora_target_modules for name in given.split(",") if name]
    config = LoraConfig(
        r=options.lora_r,
        lora_alpha=options.lora_alpha,
        lora_dropout=options.lora_dropout,
        target_modules=_ALL if names == [_ALL] else names,
        use_dora=options.use_dora,
        task_type="CAUSAL_LM",
    )
    try:
        if by_peft:
            return get_peft_model(base, config)
        if _is_multimodal(base):  # PEFT then records the class, and AutoPeftModelForCausalLM loads that class
            config.task_type = None
        # On some MoE models, PEFT's all-linear includes the experts, with twice the rank for their fused matrices.
        usual = LoraConfig(r=config.r, lora_alpha=config.lora_alpha, target_modules=_ALL)
        convert_peft_config_for_transformers(usual, base, None)
        modules, parameters = _select(base, names, usual.target_parameters or (), excluded, options, console)
        if any(name.endswith("gate_up_proj") for name in parameters):
            config.rank_pattern, config.alpha_pattern = usual.rank_pattern, usual.alpha_pattern
        config.target_modules, config.target_parameters = set(modules), sorted(parameters) or None
        model = get_peft_model(base, config)
    except ValueError as error:
        raise FinetuneError(f"--lora-target-modules {' '.join(names)}: {first_line(error)}") from error
    # PEFT shortens the names without regard to experts, and would add those when it loads the adapter.
    model.peft_config["default"].target_modules = set(modules)
    return model


def encoder_targets(base: Any, head: Collection[str], options: FinetuneConfig) -> set[str]:
    """Return PEFT's ``target_modules`` for an encoder, without the layers of its head."""
    names = [name for given in options.lora_target_modules for name in given.split(",") if name]
    modules = {name: module for name, module in base.named_modules() if name not in head}
    linear = {name for name, module in modules.items() if isinstance(module, nn.Linear)}
    chosen = set[str]()
    for name in names:
        if not (found := linear if name == _ALL else _ending_in(modules, [name])):
            known = ", ".join(sorted({path.rpartition(".")[2] for path in linear}))
            raise FinetuneError(f"--lora-target-modules {name}: {options.model} has no such layer. It has {known}")
        chosen |= found
    return _suffixes(chosen, [path for path, _ in base.named_modules() if path not in chosen])


def _is_multimodal(base: Any) -> bool:
    return base.config.get_text_config() is not base.config


def _select(
    base: Any,
    names: list[str],
    usual_parameters: Collection[str],
    excluded: Collection[str],
    options: FinetuneConfig,
    console: Console,
) -> tuple[set[str], set[str]]:
    """Return PEFT's ``target_modules`` and ``target_parameters``."""
    is_multimodal, head = _is_multimodal(base), base.get_output_embeddings()
    language = {*(base.get_decoder() if is_multimodal else base).modules(), head}
    modules = {name: module for name, module in base.named_modules() if module in language}
    # Experts and routers are parameters of other modules than linear layers.
    raw = {
        f"{prefix}.{name}": parameter
        for prefix, module in modules.items()
        for name, parameter in module.named_parameters(recurse=False)
        if parameter.ndim > 1 and not isinstance(module, (nn.Linear, Conv1D, nn.Embedding, nn.Conv1d))
    }

    def matches(name: str) -> tuple[set[str], set[str]]:
        if name == _EXPERTS and (stacked := {path for path, each in raw.items() if _is_of_experts(path, each)}):
            return set(), stacked
        if name != _ALL:
            fused = [name, f"{name}.weight", *{name.replace(half, "gate_up_proj") for half in ("gate_proj", "up_proj")}]
            found = _ending_in(raw, fused)
            return {path for path in _ending_in(modules, [name]) if f"{path}.weight" not in found}, found
        linear = {path for path, each in modules.items() if isinstance(each, (nn.Linear, Conv1D)) and each is not head}
        if base.config.get_text_config().model_type in _MAMBA:
            linear -= _ending_in(linear, ["out_proj"])
        return linear - _ending_in(linear, excluded), _ending_in(raw, usual_parameters) - _ending_in(raw, excluded)

    if absent := [name for name in names if not any(matches(name))]:
        if not _USUAL <= set(names) or not set(absent) <= _USUAL:
            known = ", ".join(sorted({path.rpartition(".")[2] for path in matches(_ALL)[0]}))
            raise FinetuneError(f"--lora-target-modules {absent[0]}: {options.model} has no such layer. It has {known}")
        console.warn(f"{options.model} has no {' or '.join(absent)}, so all of its linear layers are adapted")
        names = [_ALL, *(name for name in names if name not in _USUAL)]
    layers, parameters = (set().union(*each) for each in zip(*map(matches, names))) if names else (set(), set())
    if parameters and (options.lora_dropout or options.use_dora):
        console.warn("PEFT has no dropout or DoRA for MoE experts, so the experts are not adapted")
        parameters = set()
    others = [path for path, _ in base.named_modules() if path not in layers]
    # PEFT reads gate_proj and up_proj as names of the fused experts too.
    others += [path.replace("gate_up_proj", half) for path in raw for half in ("gate_proj", "up_proj", "gate_up_proj")]
    all_parameters = [path for path, _ in base.named_parameters() if path not in parameters]
    return _suffixes(layers, others), _suffixes(parameters, all_parameters, least=2)


def _is_of_experts(path: str, parameter: nn.Parameter) -> bool:
    return parameter.ndim == 3 and f".{_EXPERTS}." in path


def _ending_in(paths: Collection[str], names: Collection[str]) -> set[str]:
    return {path for path in paths if f".{path}".endswith(tuple(f".{name}" for name in names))}


def _suffixes(paths: Collection[str], others: Collection[str], least: int = 1) -> set[str]:
    """Return the shortest endings that match ``paths`` and none of ``others``. Short ones also fit a text-only class."""

    def endings(path: str) -> list[str]:
        parts = path.split(".")
        return [".".join(parts[-count:]) for count in range(least, len(parts) + 1)]

    taken = {ending for path in others for ending in endings(path)}
    return {next((ending for ending in endings(path) if ending not in taken), path) for path in paths}
