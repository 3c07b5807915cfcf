"""The loss of each model of ``family_models.py`` as its usual trainer computes it."""

import tempfile
from collections.abc import Callable

import tokenizers
import torch.nn.functional as F
import transformers
from peft import PeftModel
from torch import Tensor

from benches.steps.family_models import Batch, Family

Loss = Callable[[Batch], Tensor]


def target_embeddings(model: PeftModel, batch: Batch) -> Tensor:
    return F.one_hot(batch["labels"], model.config.hidden_size).float()


def loss_under_trainer(family: Family, model: PeftModel) -> Loss:
    with tempfile.TemporaryDirectory() as folder:
        if family.task == "embedding":
            return _under_sentence_transformers(model, folder)
        trainer = transformers.Trainer(model, transformers.TrainingArguments(folder, use_cpu=True))
        return lambda batch: trainer.compute_loss(model, dict(batch))


def _under_sentence_transformers(model: PeftModel, folder: str) -> Loss:
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer import losses, modules

    # The library loads its first module from a folder. That one's model is then replaced.
    transformers.BertModel(transformers.BertConfig(hidden_size=12, num_hidden_layers=0)).save_pretrained(folder)
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    first = modules.Transformer(folder)
    first.model = model

    parts = [first, modules.Pooling(model.config.hidden_size), modules.Normalize()]
    embedder = st.SentenceTransformer(modules=parts, device="cpu")
    args = st.SentenceTransformerTrainingArguments(folder, use_cpu=True)
    trainer = st.SentenceTransformerTrainer(embedder, args, loss=losses.MSELoss(embedder))

    def loss(batch: Batch) -> Tensor:
        inputs = {f"text_{name}": batch[name] for name in ("input_ids", "attention_mask")}
        return trainer.compute_loss(embedder, inputs | {"label": target_embeddings(model, batch)})

    return loss
