"""Teach a chat model some facts with ``finetune``, and save the adapter and the merged model.

python examples/instruct.py              # the rows below
python examples/instruct.py my-rows.csv  # any file that `tsugi-kpool train` reads
"""

from __future__ import annotations

import sys
from typing import Any

from tsugi_kpool import DataError, FinetuneConfig, FinetuneResult, finetune

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FACTS = {
    "What is tsugi-kpool?": "It makes PEFT's LoRA layers faster, with one line.",
    "Which line turns tsugi-kpool on?": "tsugi_kpool.use_backend(model)",
    "Which command checks my machine?": "tsugi-kpool doctor",
    "Do my checkpoints change?": "No, they remain standard PEFT checkpoints.",
    "Does tsugi-kpool need a GPU?": "No, it also runs on a CPU.",
}


def main(file: str | None = None, model: str = MODEL, **options: Any) -> FinetuneResult:
    data = file or [{"question": question, "answer": answer} for question, answer in FACTS.items()]
    result = finetune(FinetuneConfig(model, data, out="my-adapter", merge=True, **options), verbose=True)
    print(f"\n{result.merged} gives {result.reproduced} of {result.answers} answers word for word.")
    return result


if __name__ == "__main__":
    try:
        main(*sys.argv[1:2])
    except DataError as error:
        sys.exit(str(error))
