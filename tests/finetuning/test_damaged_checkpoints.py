"""A damaged checkpoint is named, and the run continues from the one before it as if nothing had happened."""

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from support import forked
from support.causal_models import facts
from tsugi_kpool import FinetuneError
from tsugi_kpool.finetuning import folder
from tsugi_kpool.runlog.server import Server

pytestmark = pytest.mark.long("runs of finetune")

#: With dropout, the result also depends on the random state.
FIELDS = {"max_steps": 8, "save_steps": 2, "lora_dropout": 0.1, "goal": "generalize", "eval_fraction": 0}
FILES = "adapter_config.json adapter_model.safetensors optimizer.pt scheduler.pt rng_state.pth trainer_state.json"
DAMAGES = {
    "is missing": Path.unlink,
    "is empty": lambda file: os.truncate(file, 0),
    "is truncated": lambda file: os.truncate(file, file.stat().st_size // 2),
}


def checkpoint(step):
    return Path(f"adapter/checkpoints/checkpoint-{step}")


def adapter(out="adapter"):
    return Path(out, "adapter_model.safetensors").read_bytes()


def interrupt(train, step, **fields):
    def press_ctrl_c(args, state, *_, **__):
        if state.global_step + 1 == step:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        train(on_optimizer_step=press_ctrl_c, **fields)


def warnings_of(result):
    return "\n".join(each for each in result.warnings if "checkpoint" in each)


def test_every_damage_to_a_needed_file_is_found(train):
    train(**FIELDS)
    for name in FILES.split():
        file = checkpoint(8) / name
        data = file.read_bytes()
        for problem, damage in DAMAGES.items():
            damage(file)
            assert folder.last_checkpoint(Path("adapter")) == (checkpoint(6), 6)
            assert folder.damaged_files(checkpoint(8))[name].startswith(problem)
            file.write_bytes(data)

    DAMAGES["is truncated"](checkpoint(8) / "base_weights.json")
    assert folder.last_checkpoint(Path("adapter")) == (checkpoint(6), 6)

    for name in "README.md", "training_args.bin", "base_weights.json":
        (checkpoint(8) / name).unlink()
    assert folder.last_checkpoint(Path("adapter")) == (checkpoint(8), 8)


@pytest.mark.sample(2)
@pytest.mark.parametrize("problem", DAMAGES)
@pytest.mark.parametrize("name", FILES.split())
def test_the_checkpoint_before_gives_the_undisturbed_result(train, name, problem):
    train(out="whole", **FIELDS)
    interrupt(train, 6, **FIELDS)
    DAMAGES[problem](checkpoint(6) / name)

    warning = warnings_of(train(**FIELDS))
    assert f"checkpoint-6 is damaged ({name} {problem}" in warning and "checkpoint-4 is used" in warning
    assert adapter() == adapter("whole")
    assert list(folder.complete_checkpoints(Path("adapter")).values()) == [6, 8]
    assert checkpoint(6).with_name("damaged-checkpoint-6").is_dir()


def test_a_file_of_the_damaged_checkpoint_does_not_spoil_its_successor(train):
    """Two ranks had written it, so one process would not replace every file."""
    train(**FIELDS)
    (checkpoint(8) / "rng_state_1.pth").touch()

    assert "rng_state_1.pth is empty" in warnings_of(train(**FIELDS))
    assert folder.last_checkpoint(Path("adapter"))[1] == 8


def test_a_checkpoint_of_an_earlier_release_has_no_list_of_files(train):
    train(**FIELDS)
    state = json.loads((checkpoint(8) / "trainer_state.json").read_text())
    del state["stateful_callbacks"][folder.LISTED_FILES]
    (checkpoint(8) / "trainer_state.json").write_text(json.dumps(state))

    (checkpoint(8) / "rng_state.pth").unlink()  # as after a failure
    assert folder.last_checkpoint(Path("adapter"))[1] == 8
    (checkpoint(8) / "optimizer.pt").unlink()
    assert folder.last_checkpoint(Path("adapter"))[1] == 6


def test_without_a_whole_checkpoint_the_run_does_not_start_again(train):
    interrupt(train, 4, **FIELDS)
    (checkpoint(2) / "trainer_state.json").unlink()
    (checkpoint(4) / "trainer_state.json").unlink()
    Path("adapter/adapter_config.json").unlink()  # as after a kill
    files = sorted(Path("adapter/checkpoints").rglob("*"))

    causes = r"checkpoint-2 is damaged \(trainer_state.json is missing\); .*checkpoint-4 is damaged"
    with pytest.raises(FinetuneError, match=f"no whole checkpoint is left: .*{causes}.* pass --overwrite"):
        train(**FIELDS)
    assert sorted(Path("adapter/checkpoints").rglob("*")) == files
    assert train(overwrite=True, **FIELDS).steps == 8


def test_a_finished_run_needs_its_optimizer_only_for_further_steps(train):
    train(**FIELDS)
    finished = adapter()
    for step in 6, 8:
        (checkpoint(step) / "optimizer.pt").unlink()

    with pytest.raises(FinetuneError, match=r"checkpoint-8 is damaged \(optimizer.pt is missing\)"):
        train(**FIELDS | {"max_steps": 10})
    assert train(merge=True, **FIELDS).merged.is_dir() and adapter() == finished


def test_an_elastic_worker_is_told_how_to_rejoin(train):
    with contextlib.closing(Server("127.0.0.1", 0, key := bytes(16))) as server:
        fields = {"max_steps": 6, "coordinator": f"127.0.0.1:{server.port}#{key.hex()}"}
        interrupt(train, 3, **fields)
        (checkpoint(3) / "kpool_state_rank0.pt").unlink()
        with pytest.raises(FinetuneError, match="kpool_state_rank0.pt is missing.* to rejoin the elastic run"):
            train(**fields)

        shutil.rmtree(checkpoint(3))
        assert min(train(**fields).loss) > 3


def test_keep_best_needs_only_the_adapter_of_the_best_checkpoint(train):
    fields = {"max_steps": 32, "keep_best": True, "eval_data": [{"question": "Is 5 big?", "answer": "Yes, it's not."}]}
    losses = train(out="whole", **fields).held_out_loss
    best = min(list(losses)[1:], key=losses.get)
    assert best < 28

    interrupt(train, 29, **fields)
    (checkpoint(best) / "optimizer.pt").unlink()
    train(**fields)
    assert adapter() == adapter("whole")

    DAMAGES["is truncated"](checkpoint(best) / "adapter_model.safetensors")
    with pytest.raises(FinetuneError, match=f"checkpoint-{best} is damaged .* --keep-best needs it"):
        train(**fields)
    assert adapter() == adapter("whole")


#: Dies while it moves the files of its first checkpoint into place.
KILLED = """
import os, sys
from tsugi_kpool import finetune
from tsugi_kpool.util import system
def replace(source, target):
    if target.name == "trainer_state.json":
        os._exit(9)
    os.replace(source, target)
system.replace = replace
finetune({fields})
"""


def test_what_a_kill_has_left_is_deleted(train, llama):
    train(out="whole", **FIELDS)
    fields = {"model": llama, "data": facts(16), "use_cpu": True, "dtype": "float32", "learning_rate": 1e-2}
    assert forked.run("-c", KILLED.format(fields=fields | FIELDS)).returncode == 9
    assert list(checkpoint(2).glob(".partial-*"))
    Path("adapter/.partial-0").mkdir()

    assert "checkpoint-2 was never completed" in warnings_of(train(**FIELDS))
    assert adapter() == adapter("whole") and not list(Path().rglob(".partial-*"))
