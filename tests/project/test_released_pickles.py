"""What earlier releases pickled can be loaded."""

from __future__ import annotations

import dataclasses
import pickle
from pathlib import Path

import pytest

import tsugi_kpool
from tsugi_kpool.finetuning.scoring.metrics import Metrics


@pytest.mark.parametrize(
    "path",
    [
        "config.KPoolLoraConfig",  # of 8068916, as is the next
        "pool.KPoolModel",
        "pool.config.KPoolLoraConfig",
        "pool.config._DefaultWire",
        "pool.tuner.KPoolModel",
        "pool.watch.LookForUnattached",
        "pool.whole._Train",
        "backend.frozen.gguf_weight.GgufWeight",
    ],
)
def test_class_in_a_pickled_model_is_found(path):
    module, _, name = path.rpartition(".")
    assert pickle.loads(f"ctsugi_kpool.{module}\n{name}\n.".encode()).__name__ == name


@pytest.mark.parametrize(
    "value",
    [
        Metrics("model", 2, 0.5, (0.1, 0.9)),
        tsugi_kpool.FinetuneResult(Path("out"), tsugi_kpool.FinetuneConfig("model", "data"), 8),
        tsugi_kpool.LayerReport("layer", "lora.Linear", 4, 4),
    ],
)
def test_pickle_of_an_earlier_release_gets_the_fields_that_it_lacks(value):
    earlier = object.__new__(type(value))
    for field in dataclasses.fields(value):
        if field.default is field.default_factory is dataclasses.MISSING:
            vars(earlier)[field.name] = getattr(value, field.name)

    assert pickle.loads(pickle.dumps(earlier)) == value
