"""Every benchmark runs to its result at a small size. Each gets a new interpreter, because many change global state."""

import csv
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from benches import __main__ as benches
from support.encoders import labeled_rows, save_encoder
from tsugi_kpool import load_gguf


class Run(NamedTuple):
    arguments: str
    #: A pattern of the last figure that it prints.
    result: str
    #: Code that reduces a size for which the benchmark's module, ``bench``, has no option.
    shrink: str = ""
    #: Whether it needs the integer GEMMs, which are not the default on every CPU.
    needs_int8: bool = False


TRL = "--contenders 'trl float32' 'trl bfloat16 + tsugi'"
RUNS = [
    Run("stragglers --stalls frequent --hosts 2 --steps 20 --plot {folder}/loss.png", r"without sideband \| \d"),
    Run("straggler-loss --stalls frequent --steps 3 --seeds 0", r"variance trigger \| frequent \| 0 \| \d"),
    Run("pool-stalls --tasks regression --stalls frequent --steps 20", r"regression \| frequent \| 0 \| -?\d"),
    Run("gradients --models GPT-2 --tokens 32", r"GPT-2 \| 32 \| \d"),
    Run(
        "documents {folder}/affre.txt --model HuggingFaceTB/SmolLM2-135M-Instruct --max-steps 2",
        r"affre prompt .*'direct': '\d+ of 20'",
        "open(sys.argv[2], 'w').write('Affre was born at St Rome in 1793. He died in Paris.')",
    ),
    Run("elastic-actions --schedules 2", "2 of 2 schedules passed"),
    Run("elastic-faults --schedules 1", "seaweedfs: 1 of 1 schedules passed"),
    Run("elastic-loss --steps 20 --seeds 0 --groups '2 equal'", r"2 equal \| fixed batch \| \d"),
    Run(
        "elastic-scale",
        r"'steps_per_sync': \d",
        "sizes = dict(numel=400_000, workers=2, syncs=16, step_s=0.5, steps=6)\n"
        "for _, runs in bench.PARTS.values(): runs[:] = [{name: sizes[name] for name in runs[0]}]",
    ),
    Run("elastic-schedules --schedules 2", "2 of 2 schedules passed"),
    Run("elastic-time --steps 20 --seeds 0 --groups '2 equal'", r"2 equal \| [+-]\d"),
    Run(
        "examples dpo HuggingFaceTB/SmolLM2-135M-Instruct {folder}/pairs.jsonl --steps 3 --batch 1",
        r"\dx as fast",
        """open(sys.argv[4], 'w').write('{"prompt": "Is it big?", "chosen": " Yes.", "rejected": " No."}\\n' * 10)""",
    ),
    Run("export {folder} --layers 1", r"\d GB of resident memory", "bench.SHAPE['vocab_size'] = 512"),
    Run("faults --quick --only 'kill |' --json {folder}/faults.json", r"[1-9] passed, 0 failed"),
    Run("generate --rows 2 --tokens 6 --rounds 1", r"contender llama.cpp, tokens_per_second \d"),
    Run("head --models distilbert/distilgpt2 --steps 1 --rounds 1", r"steps 1, .* screened_error \d"),
    Run(
        "memory",
        r"CPU, .* resident_gb \d",
        "peak = bench.peak\n"
        "bench.peak = lambda name, nf4, tokens, *gpu: peak('tiny', nf4, 128, *gpu)\n"
        "bench.SHAPE = 2, 32\n"
        "del bench.GPU_CASES[1:]",
    ),
    Run(
        "mixtures {folder} --layers 2 --cases dense,999 qwen3-30b-a3b,999 gpt-oss-20b,999",
        r"gpt-oss-20b, .* load_busiest \d.* over_dense \d",
        "models, bench.LENGTH = bench.mixture_files.MODELS, 32\n"
        "for name in models: models[name] = models[name]._replace(width=256, inner=256, vocabulary=49_152)",
    ),
    Run(
        "ollama-model --model HuggingFaceTB/SmolLM2-135M-Instruct --max-steps 2 --tokens 8",
        r"same_prompts: True\nprompts_as_trained: True",
    ),
    Run("plans --jobs 5", r"\d MB before the first step|are skipped", "bench.POINTS = dict([bench.POINTS.popitem()])"),
    Run(
        "precision --model distilbert/distilgpt2 --steps 3 --seeds 1 --held-out 2",
        r"int8 trainer \d+\.\d%",
        needs_int8=True,
    ),
    Run("regroup --prompts 1 --tokens 4", r"bfloat16 over float32, .* clipped \d"),
    Run("sft --rows 16 --contenders 'trl float32' manual", r"manual, .* held_out \d", "bench.HELD_OUT = 4"),
    Run(f"sft --method dpo --rows 16 --steps 2 {TRL}", r"tsugi, .* over_fastest_trl \d"),
    Run(f"sft --method grpo --rows 2 --steps 2 {TRL}", r"tsugi, .* over_fastest_trl \d"),
    Run("step-cost tiny,16,512 --capabilities 80 --rounds 1 --contenders unfused train", r"train.*\d"),
    Run("graphs tiny,16,512-chat --steps 20", r"peft_over_graphs \d.*captures [1-9]"),
    Run("users --tasks text --methods 'in parts' --steps 2 --seeds 0", r"text \| 2 \| in parts \|.*\| \d\.\d{3} "),
    Run("workers --tasks chat --groups '2 workers' --seeds 1", r"chat \| 2 workers \| \d", "bench.CHAT_ROWS = 48"),
]
#: The tests that run the other benchmarks.
OTHERS = {
    "test_benchmark_writes_results_and_hardware": "attention families launches layer quantize sparse",
    "test_benchmark_of_a_large_model_runs_on_a_tiny_one": "needs trainer",
    "test_ablation_trains_on_real_ranks": "ablation",
    "test_command_stores_the_differences_from_llm_int8_and_between_batches": "rounding",
    "test_each_kind_of_task_is_trained_and_scored": "tasks",
    "test_large_writes_a_model_that_opens": "large",
    "test_link_benchmark_resumes": "link",
    "test_ollama_library_trains": "ollama-library",
    "test_probe_benchmark": "probe",
    "test_scores_trains_each_contender": "scores",
    "test_sets_and_numbers_are_scored": "targets",
    "test_a_stage_runs_on_the_stand_in_and_stores_the_hash_of_the_kernels": "gpu",
    "test_train_and_its_peers_are_scored": "classifiers",
    "test_trigger_benchmark_trains_every_method": "trigger",
}


def output_of(arguments, shrink=""):
    program = f"import sys, benches.{benches.PYTHON[arguments[0]]} as bench\n{shrink}\n"
    program += "from benches.__main__ import main\nsys.exit(main())"
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, cwd=benches.FOLDER.parent, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_every_benchmark_has_a_test():
    sources = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    assert OTHERS.keys() <= set(re.findall(r"^def (\w+)", sources, re.MULTILINE))

    here = {run.arguments.split()[0] for run in RUNS}
    assert here.union(*map(str.split, OTHERS.values())) == benches.PYTHON.keys()


@pytest.mark.exhaustive
@pytest.mark.long("starts an interpreter, and may train a pretrained model")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("run", RUNS, ids=lambda run: run.arguments.split()[0])
def test_benchmark_prints_its_result(run, tmp_path, monkeypatch):
    if run.needs_int8:
        monkeypatch.setenv("TSUGI_CPU_PRODUCT", "own")

    arguments = [each.format(folder=tmp_path) for each in shlex.split(run.arguments)]
    output = output_of(arguments, run.shrink)
    assert re.search(run.result, output), output


@pytest.mark.exhaustive
@pytest.mark.long("runs Ollama")
def test_ollama_library_trains(tmp_path):
    for name in ("llava", "qwen3-coder"):
        (tmp_path / f"{name}.json").write_text(json.dumps({"template": "[INST] {{ .Prompt }} [/INST]"}))
    output = output_of(["ollama-library", str(tmp_path), "--models", "llava", "qwen3-coder"])
    assert "2 of 2 models work\n1 of 1 templates" in output


@pytest.mark.exhaustive
@pytest.mark.long("trains six encoders")
def test_scores_trains_each_contender(tmp_path):
    for seed, part in enumerate(("train", "test")):
        rows = [(row["text"], f"card {row['label']}") for row in labeled_rows(60, seed)]
        with (tmp_path / f"banking77-{part}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *rows])

    shrink = f"bench.Classifier.name = bench.Embedder.name = {save_encoder(tmp_path / 'encoder')!r}"
    assert len(re.findall(r"accuracy \d", output_of(["scores", str(tmp_path)], shrink))) == 6


@pytest.mark.exhaustive
@pytest.mark.long("writes a vocabulary of real size")
def test_large_writes_a_model_that_opens(tmp_path):
    assert benches.main(["large", str(tmp_path / "model.gguf"), "--layers", "2", "--width", "512"]) == 0
    model, _ = load_gguf(tmp_path / "model.gguf")
    assert (len(model.model.layers), model.config.hidden_size) == (2, 512)
