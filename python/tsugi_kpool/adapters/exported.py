"""``Exported``: the result of ``export`` and ``merge``, in PEFT's checkpoint format."""

import re
from dataclasses import dataclass, field
from pathlib import Path

from peft import LoraConfig
from safetensors.torch import save_file
from torch import Tensor

from ..backend.report.backend_report import aligned, html_table
from ..base_record import RECORD, BaseRecord
from ..util.warn import warn_user
from .engines import limitations
from .factors import Factors

PREFIX = "base_model.model."  # of every key in a PEFT checkpoint
_WRAPPERS = re.compile(r"\b(_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")


def base_name(name: str) -> str:
    """Remove the prefixes that PEFT, DDP, FSDP, ``torch.compile`` and activation checkpointing add to a name."""
    name = _WRAPPERS.sub("", name)
    return name.removeprefix(f"module.{PREFIX}" if name.startswith("module.") else PREFIX)


def lora_tensors(layers: dict[str, Factors]) -> dict[str, Tensor]:
    """Return the layers' A and B under their checkpoint keys."""
    return {f"{PREFIX}{path}.{key}": x for path, each in layers.items() for key, x in zip(each.names, (each.A, each.B))}


@dataclass
class Exported:
    """One or more LoRA adapters in PEFT's checkpoint format. The tensors are copies.

    Examples:
        ```python
        exported = tsugi_kpool.merge(["law", "medicine"], r=16)
        print(exported)  # rank, size and retained energy
        exported.save_pretrained("law-medicine")
        ```
    """

    mode: str
    configs: dict[str, LoraConfig] = field(repr=False)
    tensors: dict[str, dict[str, Tensor]] = field(repr=False)
    #: The retained fraction of the squared singular values over all layers. Below 1 only in ``svd`` mode.
    energy: float = 1.0
    #: The same fraction per layer.
    layer_energy: dict[str, float] = field(default_factory=dict, repr=False)
    #: A description of the input, for printing.
    source: str = field(default="the pool", repr=False)
    #: Samples of the base model's weights, if they are known, which are saved as ``base_weights.json``.
    base_record: BaseRecord | None = field(default=None, repr=False)

    def save_pretrained(self, folder: str | Path) -> None:
        """Save to ``folder`` for ``PeftModel.from_pretrained``. Several adapters get one subfolder each.

        Existing files are kept with the suffix ``.before``, as in ``adapter_config.json.before``.
        """
        for name, config in self.configs.items():
            target = Path(folder) / name if len(self.configs) > 1 or self.mode == "per_adapter" else Path(folder)
            target.mkdir(parents=True, exist_ok=True)
            for file in (target / "adapter_model.safetensors", target / "adapter_config.json", target / RECORD):
                if file.exists():
                    file.replace(file.with_name(f"{file.name}.before"))
            tensors = {key: value.contiguous().cpu() for key, value in self.tensors[name].items()}
            save_file(tensors, target / "adapter_model.safetensors", metadata={"format": "pt"})
            config.save_pretrained(target)
            if self.base_record is not None:
                self.base_record.write(target)

    def written(self, folder: str | Path, call: str) -> "Exported":
        """Save to ``folder``, warn about each entry of :meth:`not_taken` in the name of ``call``, and return self."""
        self.save_pretrained(folder)
        for message in self.not_taken():
            warn_user(f"{call}: {message}")
        return self

    def not_taken(self) -> list[str]:
        """List what inference engines would reject, ignore or misread in these adapters, each with a workaround."""
        found = (limitations(config, self.tensors[name]) for name, config in self.configs.items())
        return list(dict.fromkeys(message for messages in found for message in messages))

    def __str__(self) -> str:
        return "\n".join([self._headline(), *aligned(self._rows())])

    def _repr_html_(self) -> str:
        return html_table(self._headline(), self._rows())

    def _headline(self) -> str:
        if self.mode == "per_adapter":
            return f"{len(self.configs)} ordinary LoRA adapters, each as it was trained"
        if self.mode == "concat":
            return f"An ordinary LoRA adapter: {self.source} exactly"
        return f"An ordinary LoRA adapter: {self.energy:.1%} of the energy of {self.source}"

    def _rows(self) -> list[tuple[str, ...]]:
        rows: list[tuple[str, ...]] = [("adapter", "r", "layers", "size")]
        for name, config in self.configs.items():
            tensors = self.tensors[name]
            layers = sum(".lora_A" in key or ".lora_embedding_A" in key for key in tensors)
            size = sum(tensor.numel() * tensor.element_size() for tensor in tensors.values())
            rows.append((name, str(config.r), str(layers), f"{size / 1e6:,.2f} MB"))
        return rows
