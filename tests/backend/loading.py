"""The ways to get a model with a LoRA adapter. Each takes a base model, a config without a task, and a folder."""

import copy
import dataclasses

from peft import PeftModel, get_peft_model, inject_adapter_in_model


def without_task_type(base, config, folder):
    return get_peft_model(base, config)


def with_task_type(base, config, folder):
    return get_peft_model(base, dataclasses.replace(config, task_type="CAUSAL_LM"))


def add_adapter(base, config, folder):
    base.add_adapter(config)
    return base


def injected(base, config, folder):
    return inject_adapter_in_model(config, base)


def from_pretrained(base, config, folder):
    get_peft_model(copy.deepcopy(base), config).save_pretrained(folder)
    return PeftModel.from_pretrained(base, folder, is_trainable=True)


WAYS = [without_task_type, with_task_type, add_adapter, injected, from_pretrained]


def causal_lm_of(model):
    return model.get_base_model() if isinstance(model, PeftModel) else model
