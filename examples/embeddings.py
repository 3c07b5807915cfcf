"""Tune an embedding model with sentence-transformers, so that a search finds the meanings of four local names.

python examples/embeddings.py

This checks the trained pairs. With your own data, score pairs that you have held out.
"""

from datasets import Dataset
from peft import LoraConfig
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

import tsugi_kpool

NAMES = ["Old Marigold", "the Comet Cup", "Heron Pass", "a Night Owl card"]
MEANINGS = ["the main telescope", "our cafe", "the road that leads up from the town", "a yearly membership"]


def count_matches(model: SentenceTransformer) -> int:
    nearest = model.similarity(model.encode(NAMES), model.encode(MEANINGS)).argmax(1)
    return sum(found == index for index, found in enumerate(nearest.tolist()))


def main() -> tuple[int, int]:
    """Return how many names find their meaning, before and after training."""
    model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
    model.add_adapter(LoraConfig(r=16, target_modules="all-linear"))
    tsugi_kpool.use_backend(model)
    before = count_matches(model)

    SentenceTransformerTrainer(
        model=model,
        args=SentenceTransformerTrainingArguments("embeddings", max_steps=30, learning_rate=1e-3),
        train_dataset=Dataset.from_dict({"anchor": NAMES, "positive": MEANINGS}),
        loss=MultipleNegativesRankingLoss(model),
    ).train()
    model.save_pretrained("embeddings")

    after = count_matches(model)
    print(f"{after} of {len(NAMES)} names find their meaning ({before} before)")
    return before, after


if __name__ == "__main__":
    main()
