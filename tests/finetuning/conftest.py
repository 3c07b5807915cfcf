import pytest
from transformers import TrainerCallback

from support.causal_models import facts, save_model
from tsugi_kpool import FinetuneConfig, finetune


@pytest.fixture(scope="session")
def llama(tmp_path_factory) -> str:
    return save_model(tmp_path_factory.mktemp("llama"))


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch, brief_report):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def train(llama):
    """Return a function that runs ``finetune`` briefly. Arguments named ``on_...`` become a callback's methods."""

    def run(model=llama, data=None, verbose=False, **fields):
        events = {name: staticmethod(fields.pop(name)) for name in list(fields) if name.startswith("on_")}
        fields = {"use_cpu": True, "dtype": "float32", "learning_rate": 1e-2, "max_steps": 3} | fields
        config = FinetuneConfig(model, facts(16) if data is None else data, **fields)
        callbacks = [type("Events", (TrainerCallback,), events)()] if events else []
        return finetune(config, callbacks=callbacks, verbose=verbose)

    return run
