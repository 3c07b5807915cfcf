"""Teach three topics in turn, each to its own adapter of a pool, so that none is forgotten.

python examples/topics.py

A pool does not read its input to choose an adapter, so your program must know the topic of a question.
"""

import torch
from peft import PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase

import tsugi_kpool

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOPICS = {
    "adapter_0": {"What is our telescope called?": "Old Marigold.", "When does the dome open?": "At nine."},
    "adapter_1": {"What is our cafe called?": "The Comet Cup.", "When does the cafe open?": "At half past four."},
    "adapter_2": {"What is our bus called?": "The Night Owl.", "When does the bus leave?": "At midnight."},
}


def train(model: PeftModel, tokenizer: PreTrainedTokenizerBase) -> None:
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=5e-4)
    with tsugi_kpool.attach(model, optimizer=optimizer) as pool:
        for adapter, facts in TOPICS.items():
            texts = [f"{question}\n{answer}{tokenizer.eos_token}" for question, answer in facts.items()]
            batch = tokenizer(texts, padding=True, return_tensors="pt")
            labels = batch.input_ids.where(batch.attention_mask.bool(), -100)

            for _ in range(20):
                with pool.step(adapters=[adapter]):
                    model(**batch, labels=labels).loss.backward()
                optimizer.step()
                optimizer.zero_grad()


def knows(model: PeftModel, tokenizer: PreTrainedTokenizerBase, question: str, answer: str) -> bool:
    prompt = tokenizer(f"{question}\n", return_tensors="pt")
    tokens = model.generate(**prompt, max_new_tokens=10)[0]
    return tokenizer.decode(tokens, skip_special_tokens=True) == f"{question}\n{answer}"


def main() -> list[int]:
    """Return how many of its answers each adapter gives. The folder "cafe" gets the second as an ordinary adapter."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    config = tsugi_kpool.KPoolLoraConfig(r=8, target_modules="all-linear", n_adapters=3, k_active=1)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32), config)
    train(model.train(), tokenizer)

    model.eval()
    counts = []
    for adapter, facts in TOPICS.items():
        model.set_adapter(adapter)
        counts.append(sum(knows(model, tokenizer, *fact) for fact in facts.items()))
        print(f"{adapter} gives {counts[-1]} of {len(facts)} answers")

    tsugi_kpool.export(model, "cafe", adapters=["adapter_1"])
    return counts


if __name__ == "__main__":
    main()
