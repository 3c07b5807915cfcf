"""Build a model with LoRA layers on the meta device, without loading weights."""

import warnings
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, PeftConfig, get_peft_model

from ..adapters.config import read_config
from ..backend import BackendReport, use_backend
from .common import CommandError, first_line
from .workload import silence_transformers


def outline(path: str) -> tuple[str, BackendReport, Any]:
    """Return a description of the adapter, the backend report, and the checkpoint's dtype."""
    adapter = read_adapter(path)
    if adapter is None:
        adapter = LoraConfig(r=8, target_modules="all-linear")
        base, description = path, "with LoRA on all linear layers"
    else:
        base = adapter.base_model_name_or_path
        if not base:
            raise CommandError(f"the adapter_config.json of {path} names no base model")
        description = f"{kind_of(adapter)} on {base}"
        adapter.init_lora_weights = True  # other initializations read the base weights
        adapter.inference_mode = False
    model = empty_model(base)
    dtype = getattr(model.config, "dtype", None)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the report has the reasons
            model = get_peft_model(model, adapter, low_cpu_mem_usage=True)
            return description, use_backend(model), dtype
    except (ValueError, TypeError, NotImplementedError) as error:
        raise CommandError(f"PEFT cannot apply this adapter to {base}: {first_line(error)}") from error


def read_adapter(path: str) -> Any:
    """Return the PEFT config in a folder or Hub repository, or None if there is none."""
    from transformers.utils import find_adapter_config_file

    folder = Path(path)
    try:
        is_local = (folder / "adapter_config.json").is_file()
        if not is_local and (folder.exists() or find_adapter_config_file(path) is None):
            return None
    except (OSError, ValueError):  # neither a folder nor a repository; the caller reports it
        return None
    try:
        return read_config(path)
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise CommandError(f"the adapter_config.json of {path} could not be read: {first_line(error)}") from error


def kind_of(adapter: Any) -> str:
    return str(getattr(adapter.peft_type, "value", adapter.peft_type))


def class_of(adapter: PeftConfig) -> Any:
    """Return the model class that the adapter was trained on, or None if its config does not determine one."""
    import transformers

    tasks = {
        "SEQ_CLS": "AutoModelForSequenceClassification",
        "TOKEN_CLS": "AutoModelForTokenClassification",
        "QUESTION_ANS": "AutoModelForQuestionAnswering",
        "FEATURE_EXTRACTION": "AutoModel",
    }
    known = adapter.auto_mapping or {}
    name = known.get("base_model_class") or tasks.get(str(getattr(adapter.task_type, "value", adapter.task_type)))
    return getattr(transformers, name, None) if name else None


def empty_model(path: str, model_class: Any = None, **settings: Any) -> torch.nn.Module:
    """Build the model in a folder or Hub repository on the meta device, with quantized layers if its config has them.

    Args:
        model_class: defaults to the architecture named in the config.
        settings: overrides for the config.
    """
    import transformers
    from accelerate import init_empty_weights
    from transformers import AutoConfig, AutoModel, AutoModelForCausalLM
    from transformers.quantizers import AutoHfQuantizer

    from ..finetuning.errors import FinetuneError
    from ..finetuning.gguf.read.location import is_gguf_name
    from ..finetuning.models.source import open_gguf

    silence_transformers()
    try:
        config = open_gguf(path).config if is_gguf_name(path) else AutoConfig.from_pretrained(path, **settings)
    except FinetuneError as error:
        raise CommandError(str(error)) from error
    except (OSError, ValueError, KeyError, ImportError) as error:
        if not Path(path).exists() and (path.count("/") > 1 or path.startswith((".", "/"))):
            raise CommandError(f"{path} does not exist") from None
        raise CommandError(f"{path} is not a model that transformers can load: {first_line(error)}") from error
    architecture = model_class or getattr(transformers, (config.architectures or [""])[0], None)
    quantization = getattr(config, "quantization_config", None)
    try:
        with init_empty_weights(include_buffers=True):
            if architecture is None:
                is_causal = type(config) in AutoModelForCausalLM._model_mapping
                architecture = AutoModelForCausalLM if is_causal else AutoModel
            model = getattr(architecture, "from_config", architecture)(config)
        if quantization is not None:
            quantizer = AutoHfQuantizer.from_config(quantization, pre_quantized=True)
            quantizer.preprocess_model(model=model, device_map=None)
            quantizer.postprocess_model(model)
    except (ImportError, ValueError, TypeError, RuntimeError) as error:
        raise CommandError(f"the model {path} could not be built: {first_line(error)}") from error
    return model
