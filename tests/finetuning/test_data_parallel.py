"""Real ranks: DDP gives the adapter of one process, and the method follows the options, the link and the checkpoint."""

import contextlib
import json
import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from support import forked
from support.causal_models import facts, save_model
from support.encoders import labeled_rows, save_encoder
from tsugi_kpool import FinetuneError, open_run
from tsugi_kpool.comm.job import all_ranks
from tsugi_kpool.comm.liveness import PeerMonitor
from tsugi_kpool.finetuning.training.failures import explaining_failures
from tsugi_kpool.runlog.server import Server

pytestmark = pytest.mark.long("runs train on several ranks")

OPTIONS = "--use-cpu --dtype float32 --lr 1e-3 --max-steps 8".split()
#: Runs the command after PATCH, without the plot, and with exact float32 matmuls.
PROGRAM = """
import contextlib, os, signal, sys, time
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning import run
from tsugi_kpool.finetuning.scoring import unrelated
from tsugi_kpool.finetuning.training import callbacks, report, trainer
from tsugi_kpool.finetuning.training.parallel import sync_method, timing
unrelated.is_pretrained = lambda _: True
report.plot_loss, run.fast_matmuls = lambda *_: None, contextlib.nullcontext
def at_step(step, action):
    def event(self, args, state, *_, **__):
        if state.global_step == step:
            action()
    callbacks.Progress.on_optimizer_step = event
PATCH
sys.exit(main(sys.argv[1:]))
"""
STOP = "at_step(2, lambda: signal.raise_signal(signal.SIGINT))"


def run(ranks, model, out, *options, patch="", rows=None, status=0):
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows or facts(30)))
    command = "-c", PROGRAM.replace("PATCH", patch), "train", model, "rows.jsonl", "--out", out, *OPTIONS, *options
    done = forked.run_ranks(ranks, *command) if ranks > 1 else [forked.run(*command)]
    assert done[0].returncode == status, "".join(each.stderr for each in done)
    return done[0].stdout + done[0].stderr


def save_attentive_encoder():
    """With smaller weights, the first token hardly depends on the text, and a huge head would amplify rounding."""
    return save_encoder("model", initializer_range=0.3)


def results(out):
    return json.loads(Path(out, "train_results.json").read_text())


def assert_same_run(out, other="alone", tolerance=1e-3):
    found, expected = (load_file(f"{each}/adapter_model.safetensors") for each in (out, other))
    for name in [name for name in expected if "lora_" not in name]:  # a classifier's head is much larger
        assert (found[name] - expected.pop(name)).norm() < tolerance / 10 * found[name].norm()

    error = torch.cat([(found[name] - value).flatten() for name, value in expected.items()]).norm()
    learned = torch.cat([value.flatten() for name, value in expected.items() if "lora_B" in name]).norm()
    assert error < tolerance * learned
    for key in ("steps", "answers", "reproduced", "held_out_loss"):
        assert results(out)[key] == pytest.approx(results(other)[key], rel=tolerance / 10)


@pytest.mark.parametrize(
    ("ranks", "seed"),
    [
        pytest.param(ranks, seed, marks=[] if (ranks, seed) == (3, 1) else pytest.mark.exhaustive)
        for ranks in (2, 3, 8, 10)
        for seed in (1, 2, 3)
    ],
)
def test_ranks_give_the_adapter_of_one_process(llama, ranks, seed):
    """The last step of an epoch has 2 rows, so that some ranks have none. The facts are varied and replayed."""
    options = "--seed", str(seed), "--goal", "memorize", "--eval-fraction", "0.14"
    assert "26 for training" in run(1, llama, "alone", *options)
    assert f"{ranks} ranks use DDP, because they share a host" in run(ranks, llama, "ranks", *options)
    assert_same_run("ranks")
    assert results("ranks")["tokens"] == results("alone")["tokens"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["encoder", "experts"])
def test_other_models_give_the_adapter_of_one_process(kind):
    model = save_attentive_encoder() if kind == "encoder" else save_model("model", "qwen3_moe")
    for ranks, out in (1, "alone"), (2, "ranks"):
        run(ranks, model, out, rows=labeled_rows(70) if kind == "encoder" else None)
    assert_same_run("ranks")


SLOW_FIRST_RANK = """
from tsugi_kpool.finetuning.models import fastest_rank
from tsugi_kpool.finetuning.tasks import head
from tsugi_kpool.finetuning.training import loop
is_first = os.environ["RANK"] == "0"
fastest_rank.timeit.repeat = lambda *_, **__: [4.0 if is_first else 1.0]
"""


@pytest.mark.sample(1, of="hosts")
@pytest.mark.parametrize(("stage", "is_saved"), [("head.fit", False), ("loop.from_all_ranks", True)])
def test_a_rank_that_dies_before_or_after_training_is_reported(stage, is_saved):
    patch = f"{SLOW_FIRST_RANK}if not is_first: {stage} = lambda *_: os._exit(9)"
    output = run(2, save_attentive_encoder(), "out", rows=labeled_rows(70), patch=patch, status=1)
    assert "another rank has failed" in output and "Traceback" not in output
    assert Path("out/adapter_model.safetensors").exists() == is_saved


def test_an_error_of_nccl_keeps_its_message():
    ranks = all_ranks()
    ranks._lines = PeerMonitor(0, {})
    with (
        pytest.raises(FinetuneError, match="all ranks are alive.*NCCL error: invalid usage$"),
        explaining_failures(Path("out"), "resume"),
        ranks._guarded("sum the gradients", 1),
    ):
        raise torch.distributed.DistBackendError("NCCL error: invalid usage\nException raised from create")


@pytest.mark.sample(1, of="hosts")
def test_a_slow_rank_does_not_fit_the_head_of_a_classifier():
    patch = f"{SLOW_FIRST_RANK}if is_first: del head.fit"
    model, rows = save_attentive_encoder(), labeled_rows(70)
    run(1, model, "alone", rows=rows)
    run(2, model, "ranks", rows=rows, patch=patch)
    assert_same_run("ranks")
    torch.testing.assert_close(*(load_file(f"{out}/train_start.safetensors") for out in ("ranks", "alone")))


@pytest.mark.sample(1, of="resuming")
def test_run_resumes_on_another_number_of_ranks(llama):
    run(1, llama, "alone")
    assert "saved step 3" in run(1, llama, "mixed", patch=STOP, status=130)
    assert "saved step 6" in run(3, llama, "mixed", patch=STOP.replace("2", "4"), status=130)
    assert "resuming after step 6" in run(2, llama, "mixed")
    assert_same_run("mixed")


@pytest.mark.exhaustive
def test_batch_per_rank_resumes_exactly_on_the_same_ranks_and_by_its_rows_on_others(llama):
    run(1, llama, "alone", "--global-batch-size", "6")
    for out, ranks, line in ("same", 2, "ranks use DDP"), ("more", 3, "because the checkpoint needs it"):
        run(2, llama, out, "--batch-size", "3", patch=STOP, status=130)
        assert line in run(ranks, llama, out, "--batch-size", "3")
    assert_same_run("same")


def machines(row_s, per_host=1, link_s=0.0):
    """Return a patch after which the ranks measure these times, whatever the load of this host."""
    return f"""
os.environ["LOCAL_WORLD_SIZE"] = "{per_host}"
timing.PassTimer.speed = lambda *_, **__: timing.Speed({row_s}[int(os.environ["RANK"])])
sync_method.time_all_reduce = lambda *_: 0.0
sync_method.all_reduce_seconds = lambda model, group: 0.0 if group.size == {per_host} else {link_s}
"""


def test_exact_steps_and_evaluations_follow_the_throughput(llama):
    """The clock says that rank 1 takes 3 times as long until step 4, and then a third."""
    patch = """
from tsugi_kpool.finetuning.models.batches import Collator
from tsugi_kpool.finetuning.training.parallel.data_parallel import StepTimer
row_s = iter([1] * 12 if os.environ["RANK"] == "0" else [3] * 4 + [1 / 3] * 8)
StepTimer.stop = lambda self, samples, rows: [(samples, rows, rows * next(row_s))]
for name in "losses", "predict":
    setattr(Collator, name, lambda self, rows, f=getattr(Collator, name): print(f.__name__, len(rows)) or f(self, rows))
"""
    options, rows = "--max-steps 12 --eval-fraction 0.2".split(), [{"text": f"Row {n:03}."} for n in range(80)]
    run(1, llama, "alone", *options, rows=rows)
    output = run(2, llama, "ranks", *options, patch=machines([1, 3]) + patch, rows=rows)
    assert "2 ranks use DDP, because an all-reduce takes" in output and "expect 1.3x" in output

    trained, evaluated = ([*map(int, re.findall(rf"{name} (\d+)", output))] for name in ("losses", "predict"))
    assert (trained[:4], trained[-4:], evaluated[0], evaluated[-1]) == ([6] * 4, [2] * 4, 12, 4)
    assert_same_run("ranks")


def test_ranks_with_different_base_models_stop(llama):
    save_model("other", initializer_range=0.1)
    patch = "sys.argv[2] = sys.argv[2] if os.environ['RANK'] == '0' else 'other'"
    assert "differ in 16 weights, such as model.embed_tokens.weight" in run(2, llama, "out", patch=patch, status=1)


@pytest.mark.sample(1, of="hosts")
@pytest.mark.parametrize("method", ["ddp", "local-sgd"])
def test_ranks_may_quantize_on_different_numbers_of_threads(method):
    """The mean of NF4's scales is summed in parallel from 2^21 weights."""
    model = save_model("model", hidden_size=512, intermediate_size=4352, initializer_range=0.02)
    patch = "import torch; torch.set_num_threads(1 + int(os.environ['RANK'])); os.environ['OMP_NUM_THREADS'] = '1'"
    options = f"--load-in-4bit --max-steps 1 --lora-r 2 --sync-method {method}".split()
    assert "differ" not in run(2, model, "out", *options, patch=patch, rows=[{"text": "one two"}] * 8)


@pytest.mark.sample(1, of="hosts")
def test_ranks_agree_on_a_default_dtype(llama):
    patch = """
import torch
from tsugi_kpool.backend.frozen.quantized import KERNELS
KERNELS[torch.bfloat16] = "float32 GEMM" if os.environ["RANK"] == "1" else "torch"
sys.argv = [each for each in sys.argv if each not in ("--dtype", "float32")]
"""
    assert "float32 on all ranks, because their defaults differ" in run(2, llama, "ranks", patch=patch)
    run(1, llama, "alone")
    assert_same_run("ranks")


@pytest.mark.sample(1, of="hosts")
def test_the_unused_head_of_a_classifier_may_differ():
    run(1, save_attentive_encoder(), "first", rows=labeled_rows(70))
    Path("first/train_start.safetensors").unlink()
    patch = "import torch; torch.manual_seed(int(os.environ['RANK']))"
    assert "use local SGD" in run(2, "first", "out", "--sync-method", "local-sgd", patch=patch, rows=labeled_rows(70))


@pytest.mark.sample(1, of="hosts")
def test_a_rank_that_waits_for_the_head_says_so_and_obeys_ctrl_c():
    patch = f"""{SLOW_FIRST_RANK}
from tsugi_kpool.comm import job, waiting
def press_ctrl_c(record):
    if "fit the head" in record.getMessage():
        print(record.getMessage())
        signal.raise_signal(signal.SIGINT)
def stall(*_):
    while not job.all_ranks()._lines.departures:
        time.sleep(0.05)
    os._exit(9)
signal.signal(signal.SIGINT, signal.default_int_handler)
waiting._log.addFilter(press_ctrl_c)
waiting._FIRST_NOTICE_S, head.fit = 1, stall
"""
    output = run(2, save_attentive_encoder(), "out", rows=labeled_rows(70), patch=patch, status=130)
    assert "s for rank 1, in order to fit the head" in output


#: Gives each rank a GradScaler, and lets the first gradient of the last rank overflow.
OVERFLOW = """
import torch
def with_scaler(self, train=trainer.AdapterTrainer.train_or_resume):
    scaler = self.accelerator.scaler = torch.amp.GradScaler("cpu", backoff_factor=1e-3)
    self.accelerator.unscale_gradients = lambda: scaler.unscale_(self.optimizer.optimizer)
    errors = iter([torch.inf] * (self.args.process_index == self.args.world_size - 1))
    trainer.trained_parameters(self.model)[1].register_hook(lambda grad: grad + next(errors, 0))
    train(self)
trainer.AdapterTrainer.train_or_resume = with_scaler
"""


@pytest.mark.sample(1, of="hosts")
@pytest.mark.parametrize("scaler", ["", OVERFLOW], ids=["float32", "overflow"])
def test_the_ranks_of_each_host_are_one_worker_of_local_sgd(llama, scaler):
    """Without overlap, and before the ranks compare their speeds, local SGD is repeatable."""
    repeatable = "run.sync_config = lambda *_: run.SyncConfig(overlap=False, wire_dtype='float32')" + scaler
    options = "--goal generalize --max-steps 3".split()
    assert "2 ranks use local SGD," in run(2, llama, "alone", *options, patch=machines([1] * 2, 1, 60) + repeatable)
    assert "local SGD as 2 workers" in run(4, llama, "ranks", *options, patch=machines([1] * 4, 2, 60) + repeatable)
    assert_same_run("ranks", tolerance=1e-2)


@pytest.mark.sample(1, of="hosts")
def test_ranks_that_cannot_run_ahead_say_why(llama):
    patch = "from tsugi_kpool.comm import ranks; ranks.Ranks.reaches_all = os.environ['RANK'] == '0'"
    output = run(2, llama, "out", "--sync-method", "local-sgd", patch=patch)
    assert output.count("will stall the others, because some ranks could not connect to each other") == 1
    assert results("out")["steps"] == 8


@pytest.mark.exhaustive
def test_chosen_batch_does_not_grow_although_passes_have_a_fixed_cost(llama):
    slower = (
        "from tsugi_kpool.finetuning.models.batches import Collator; known = Collator.losses\n"
        "Collator.losses = lambda *arguments: time.sleep(0.1) or known(*arguments)"
    )
    options = "--sync-method local-sgd --global-batch-size 8 --goal generalize --max-steps 100".split()
    assert "grown" not in run(2, llama, "out", *options, patch=slower)
    assert Path("out/checkpoints/checkpoint-100").exists()


@pytest.mark.sample(1, of="hosts")
@pytest.mark.parametrize("per_host", [1, 2])
def test_a_host_that_cannot_help_stands_by_and_saves_the_state_of_the_other(llama, per_host):
    """Rank 0 is on the slow host, so it reports on a run in which it takes no part."""
    size, patch = 2 * per_host, machines([20] * per_host + [1] * per_host, per_host, 60)
    options = "--goal generalize --eval-fraction 0.2".split()
    run(1, llama, "alone", *options)
    output = run(size, llama, "ranks", *options, patch=patch + STOP, status=130)
    plan = "1 of 2 ranks trains alone" if per_host == 1 else "2 of 4 ranks use DDP"
    assert plan in output and "will stand by" in output

    assert "resuming after step 4" in run(size, llama, "ranks", *options, patch=patch)
    assert results("ranks")["tokens"] > 0 and " 0 tokens/s" not in output
    assert_same_run("ranks")


@pytest.mark.exhaustive
def test_more_ranks_than_rows_keep_the_batch(llama):
    output = run(3, llama, "out", *"--sync-method local-sgd --global-batch-size 2 --goal generalize".split())
    assert "1 rank will stand by" in output and results("out")["steps"] == 8
    assert Path("out/checkpoints/checkpoint-8").exists()


@pytest.mark.sample(1, of="hosts")
def test_the_ranks_of_a_host_are_one_worker_at_a_coordinator(llama):
    with contextlib.closing(Server("127.0.0.1", 0, key := bytes(16), state=Path("state").absolute())) as server:
        options = "--goal", "memorize", "--coordinator", f"127.0.0.1:{server.port}#{key.hex()}"
        run(3, llama, "out", *options)
        steps = sorted(worker.steps for worker in open_run(options[-1]).status().workers)
    assert steps[:2] == [0, 0] and steps[2] >= results("out")["steps"] == 8


@pytest.mark.sample(1, of="resuming")
def test_run_of_local_sgd_continues_as_it_began(llama):
    assert "because --compression needs it" in run(2, llama, "out", "--compression", "2", patch=STOP, status=130)
    assert "can only continue with local-sgd" in run(2, llama, "out", "--sync-method", "ddp", status=1)
    assert "local SGD, because the checkpoint needs it" in run(2, llama, "out")


@pytest.mark.sample(1, of="resuming")
def test_the_step_that_is_saved_when_another_rank_dies_is_resumed(llama):
    run(1, llama, "alone")
    output = run(2, llama, "out", patch="at_step(2, lambda: os.environ['RANK'] == '1' and os._exit(9))", status=1)
    assert "another rank has failed" in output and "adapter of step 3 is saved" in output
    assert "resuming after step 3" in run(2, llama, "out")
    assert_same_run("out")


@pytest.mark.sample(1, of="resuming")
@pytest.mark.parametrize("ranks", [1, 2])
def test_no_step_is_lost_when_a_host_that_stands_by_dies(llama, ranks):
    options, patch = "--goal generalize --eval-fraction 0".split(), machines([1, 20], 1, 60)
    death = "at_step(2, lambda: os.environ['RANK'] == '1' and os._exit(9))"
    run(1, llama, "alone", *options)
    output = run(2, llama, "out", *options, patch=patch + death, status=1)
    assert "1 rank will stand by" in output

    step = re.search(r"adapter of step (\d) is saved", output)[1]
    assert f"resuming after step {step}" in run(ranks, llama, "out", *options, patch=patch * (ranks > 1))
    assert_same_run("out")


def test_ddp_excludes_the_options_of_local_sgd(train):
    with pytest.raises(FinetuneError, match="--sync-method is ddp, but --max-mbit-s needs local-sgd"):
        train(sync_method="ddp", max_mbit_s=5)
