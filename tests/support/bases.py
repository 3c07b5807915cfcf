"""A base model in a folder, a GGUF file, Ollama's store or the Hub's cache, and the ways in which it changes there."""

import hashlib
import shutil
from pathlib import Path

import torch

from support.causal_models import load_own_class, tiny_model
from support.families import tokenizer_of
from support.gguf_models import add_to_store, to_gguf


def save_llama(folder, seed=0, dtype=torch.float32):
    """Another seed stands for another release of the model."""
    tokenizer = tokenizer_of("smollm2")
    sizes = {"hidden_size": 64, "head_dim": 16, "num_hidden_layers": 1, "max_position_embeddings": 4096}
    tokens = {
        "vocab_size": len(tokenizer),
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
    }
    model = tiny_model(**sizes, **tokens)
    generator = torch.Generator().manual_seed(seed)
    for matrix in (each.data for each in model.parameters() if each.ndim == 2):
        matrix.normal_(0, 0.1, generator=generator)

    model.to(dtype).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


class Folder:
    """The other places have the same methods. All paths start at the working directory."""

    name = "base"

    def version(self, checkpoint, is_rounded=False):
        """Return a checkpoint as this place stores it, if asked for in a lower precision."""
        if not is_rounded:
            return checkpoint
        shutil.copytree(checkpoint, "rounded")
        load_own_class(checkpoint, dtype=torch.bfloat16).save_pretrained("rounded")
        return "rounded"

    def merged_in(self, folder):
        return folder

    def put(self, version):
        """Give the name these weights, and leave nothing of the earlier ones."""
        shutil.rmtree(self.name, ignore_errors=True)
        shutil.copytree(version, self.name)

    def move(self, successor):
        """Keep the weights, but not under their name. Return their path, unless they can be found without it."""
        Path("elsewhere").mkdir()
        return shutil.move(self.name, "elsewhere")


class GgufFile(Folder):
    name = "base.gguf"

    def version(self, checkpoint, is_rounded=False):
        format = "Q8_0" if is_rounded else "F16"
        return to_gguf(checkpoint, f"{Path(checkpoint).name}-{format}.gguf", format)

    def merged_in(self, folder):
        return f"{folder}/model.gguf"

    def put(self, version):
        Path(self.name).unlink(missing_ok=True)
        shutil.copy(version, self.name)


class Ollama(GgufFile):
    """It needs OLLAMA_MODELS=store."""

    name = "ollama:tiny"

    def put(self, version):
        shutil.rmtree("store", ignore_errors=True)
        add_to_store("store", model=Path(version).read_bytes())

    def move(self, successor):
        """Do what `ollama cp tiny kept` and `ollama pull tiny` do."""
        tags = Path("store/manifests/registry.ollama.ai/library")
        shutil.copytree(tags / "tiny", tags / "kept")
        add_to_store("store", model=Path(successor).read_bytes())


class Hub(Folder):
    """It needs the cache in ``hub``, and the offline mode."""

    name = "owner/tiny"
    _home = Path("hub/models--owner--tiny")

    def put(self, version):
        shutil.rmtree(self._home, ignore_errors=True)
        self.move(version)

    def move(self, successor):
        commit = hashlib.sha1(Path(successor, "model.safetensors").read_bytes()).hexdigest()
        shutil.copytree(successor, self._home / "snapshots" / commit)
        (self._home / "refs").mkdir(exist_ok=True)
        (self._home / "refs/main").write_text(commit)
