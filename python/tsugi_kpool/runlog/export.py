"""Writes a run's weights as a PEFT checkpoint, without a model."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from .objects import Head

#: The files that :func:`write_adapter` creates or removes.
FILES = "adapter_model.safetensors", "adapter_config.json", "parameters.safetensors"


def write_adapter(description: Head, weights: Sequence[Tensor], folder: Path) -> list[str]:
    """Write ``weights``, and return the keys of a full checkpoint that the run does not have, such as frozen buffers.

    If the run does not train one adapter of a PEFT model, the tensors are written to ``parameters.safetensors`` instead.
    """
    shapes = dict(map(tuple, description["names"]))
    values = torch.cat([each.cpu() for each in weights]).split([math.prod(shape) for _, shape in description["names"]])
    tensors = {name: each.view(shapes[name]) for (name, _), each in zip(description["names"], values)}
    folder.mkdir(parents=True, exist_ok=True)
    keys = {} if description["peft"] is None else description["peft"]["keys"]
    adapter, config, parameters = (folder / name for name in FILES)
    if keys:
        _save({key: tensors[name].clone() for key, name in keys.items() if name in tensors}, adapter)
        config.write_text(json.dumps(description["peft"]["config"], indent=2, sort_keys=True), encoding="utf-8")
    else:
        adapter.unlink(missing_ok=True)
        config.unlink(missing_ok=True)
    if others := {name: tensors[name].clone() for name in tensors.keys() - keys.values()}:
        _save(others, parameters)
    else:
        parameters.unlink(missing_ok=True)
    return [key for key, name in keys.items() if name not in tensors]


def _save(tensors: dict[str, Tensor], file: Path) -> None:
    partial = file.with_name(f".{file.name}.partial")
    save_file(tensors, partial, metadata={"format": "pt"})
    partial.replace(file)
