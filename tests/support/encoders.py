"""Tiny checkpoints of encoders, and a labeled table whose words show their label."""

import random

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers, processors

WORDS = {"fruit": "apple pear plum fig", "tool": "saw axe drill file", "=pet": "cat dog fish bird"}
_FILLERS = "a the my red old big new one".split()
_SIZES = dict(hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=4)
FAMILIES = {
    "bert": _SIZES,
    "roberta": _SIZES,
    "distilbert": dict(dim=32, hidden_dim=64, n_layers=2, n_heads=4),
    "modernbert": _SIZES | dict(bos_token_id=2, cls_token_id=2, eos_token_id=3, sep_token_id=3),
    "mpnet": _SIZES,
    "electra": _SIZES | dict(embedding_size=32),
}


def labeled_rows(count, seed=0):
    draw = random.Random(seed)
    rows = []
    for number in range(count):
        label = list(WORDS)[number % len(WORDS)]
        words = draw.choices(WORDS[label].split(), k=3) + draw.choices(_FILLERS, k=draw.randint(1, 4))
        rows.append({"text": " ".join(draw.sample(words, len(words))), "label": label})
    return rows


def save_encoder(folder, family="bert", auto_class=transformers.AutoModelForMaskedLM, **fields):
    """Save a pretraining checkpoint, or with ``AutoModel`` one like those of sentence-transformers."""
    words = ["[UNK]", "[PAD]", "[CLS]", "[SEP]", *_FILLERS, *" ".join(WORDS.values()).split()]
    core = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}, "[UNK]"))
    core.pre_tokenizer = pre_tokenizers.Whitespace()
    core.post_processor = processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1 [SEP]:1", special_tokens=[("[CLS]", 2), ("[SEP]", 3)]
    )
    names = {"pad_token": "[PAD]", "unk_token": "[UNK]", "model_input_names": ["input_ids", "attention_mask"]}
    names["model_input_names"] += ["token_type_ids"] if family in ("bert", "electra") else []
    transformers.PreTrainedTokenizerFast(tokenizer_object=core, **names).save_pretrained(folder)

    torch.manual_seed(0)
    shared = dict(vocab_size=len(words), pad_token_id=1, max_position_embeddings=34, initializer_range=0.1)
    config = transformers.AutoConfig.for_model(family, **FAMILIES[family] | shared | fields)
    auto_class.from_config(config).save_pretrained(folder)
    return str(folder)
