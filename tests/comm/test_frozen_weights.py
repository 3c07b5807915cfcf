"""The ranks of ``train`` and of a ``Trainer`` with ``SyncCallback`` send no frozen weight that all of them have."""

import json
import sys

import pytest

from support import forked
from support.causal_models import save_model

pytestmark = [pytest.mark.long("starts ranks"), pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

PROGRAM = """
import json, os, re, sys
import peft, torch, transformers, tsugi_kpool
kind, folder = sys.argv[1:]
sys.dont_write_bytecode = True

class Count(transformers.TrainerCallback):
    def on_step_begin(self, *_, model, **__):
        written = int(re.search(r"wchar: (\\d+)", open("/proc/self/io").read())[1])
        print(json.dumps([written, sum(p.sum().item() for p in model.parameters())]))

if kind in ("ddp", "local-sgd"):
    options = dict(max_steps=1, use_cpu=True, lora_r=2, eval_fraction=0, sync_method=kind)
    config = tsugi_kpool.FinetuneConfig(folder, [{"text": "one two"}] * 8, folder + "-out", **options)
    tsugi_kpool.finetune(config, callbacks=[Count()])
else:
    base = transformers.AutoModelForCausalLM.from_pretrained(folder)
    torch.manual_seed(int(os.environ["RANK"]))
    if kind == "random layer":
        base.model.layers[0].mlp.up_proj.reset_parameters()
    model = peft.get_peft_model(base, peft.LoraConfig(r=2))
    rows = [dict.fromkeys(("input_ids", "labels"), torch.arange(8))] * 16
    args = transformers.TrainingArguments(folder + "-out", max_steps=1, use_cpu=True, report_to=[])
    transformers.Trainer(model, args, train_dataset=rows, callbacks=[tsugi_kpool.SyncCallback(), Count()]).train()
    assert not model._ddp_params_and_buffers_to_ignore
"""


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", ["ddp", "local-sgd", "SyncCallback", "random layer"])
def test_a_base_model_of_10_mb_stays_off_the_link(kind, tmp_path):
    ranks = forked.run_ranks(2, "-c", PROGRAM, kind, save_model(tmp_path / "model", vocab_size=40_000))
    assert not any(rank.returncode for rank in ranks), "".join(rank.stderr for rank in ranks)

    (sent, weights), (_, of_other_rank) = (json.loads(rank.stdout.splitlines()[0]) for rank in ranks)
    assert sent < 300_000 and weights == of_other_rank
    assert ("differ in 1 frozen weights" in ranks[0].stderr) == (kind == "random layer")
