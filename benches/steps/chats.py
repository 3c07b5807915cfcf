"""Chat rows for benchmarks: each is a speech from Shakespeare and its reply."""

import random
import re

from tsugi_kpool.cli.workload import PLAYS, packaged_text, read

Messages = list[dict[str, str]]


def chat_rows(own_system_prompts: bool) -> list[dict[str, Messages]]:
    """Without ``own_system_prompts``, a chat template gives all rows the same one, which packing computes once."""
    rows: list[dict[str, Messages]] = []
    for title, file in PLAYS.items():
        speeches = [" ".join(text.split()) for text in re.split(r"\n\s*\n", read(packaged_text(file)))]
        for prompt, reply in zip(speeches[::2], speeches[1::2]):
            if 20 <= len(prompt) <= 400 and 20 <= len(reply) <= 400:
                system = [{"role": "system", "content": f"{len(rows)}: {title}"}] * own_system_prompts
                user, assistant = {"role": "user", "content": prompt}, {"role": "assistant", "content": reply}
                rows.append({"prompt": [*system, user], "completion": [assistant]})
    random.Random(0).shuffle(rows)
    return rows
