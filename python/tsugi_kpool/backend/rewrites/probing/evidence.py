"""What is known about one state of a model: which of its code is the libraries' own, and what its probes have found."""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import TypeVar, cast

from torch import nn

from ...core.refusal import Refusal
from ..base.rewrite import Rewrite
from . import provenance
from .probe import run_probe
from .survey import Survey, code_of

T = TypeVar("T")


class Evidence:
    """It refers to none of the model's modules, so the model can be freed.

    Attributes:
        foreign: Why a module, by its index, does not run the libraries' own code.
        recomputes: Whether the results of norms and activations may be dropped. A hook could edit them unnoticed.
    """

    def __init__(self, modules: list[nn.Module], survey: Survey, on_cpu: bool):
        self.survey, self.on_cpu = survey, on_cpu
        self._verdicts: dict[Hashable, object] = {}

        self.foreign_classes = {cls: provenance.foreign_class(cls) for cls in set(survey.classes)}
        reasons = enumerate(map(self.foreign_classes.get, survey.classes))
        self.foreign = {index: reason for index, reason in reasons if reason}
        names = {module: name for name, module in modules[0].named_modules()} if survey.patches else {}
        for index, patch in survey.patches.items():
            self.foreign[index] = Refusal(f"{names[modules[index]] or type(modules[index]).__name__} {patch}")

        self.recomputes = all(isinstance(modules[index], nn.Embedding) for index in self.foreign)
        self.is_checkpointed = any(vars(modules[index]).get("gradient_checkpointing") for index in survey.settings)

    def probe(self, rewrite: Rewrite, module: nn.Module | None, key: Hashable, probe: Callable[[], T]) -> T | Refusal:
        """Return the result of a rewrite's probe, or why it failed. It runs once for each key.

        It warns if the rewrite is expected to work in the family of ``module``.
        """
        if (rewrite, key) not in self._verdicts:
            verdict = self._verdicts[rewrite, key] = run_probe(probe)
            if isinstance(verdict, Refusal) and module is not None:
                rewrite.warn_if_expected(module, verdict)
        return cast(T | Refusal, self._verdicts[rewrite, key])

    def foreign_function(self, *module_names: str) -> Refusal | None:
        """Return which function in these Python modules is not the libraries' own, or None."""
        if module_names not in self._verdicts:
            functions = (each for name in module_names for each in provenance.functions_of(name))
            self._verdicts[module_names] = provenance.foreign_function(functions)
        return cast(Refusal | None, self._verdicts[module_names])

    def first_foreign(self, *module_names: str) -> Refusal | None:
        """Return which of the modules, or of the functions in these Python modules, is not the libraries' own."""
        if self.foreign:
            return self.foreign[min(self.foreign)]
        return self.foreign_function(*code_of(self.survey.classes), *module_names)


@dataclass(frozen=True)
class Candidate:
    """A layer that a rewrite matches, with the means to verify it."""

    rewrite: Rewrite
    module: nn.Module
    evidence: Evidence
    indexes: dict[nn.Module, int]

    def refuse_code(self, *module_names: str, part: nn.Module | None = None) -> Refusal | None:
        """Return why the layer or this part of it, or a function that it may call, is not the libraries' own."""
        foreign = self.evidence.foreign.get(self.indexes[self.module if part is None else part])
        return foreign or self.evidence.foreign_function("torch.nn.functional", *module_names)

    def probe(self, probe: Callable[[], T], *parts: nn.Module) -> T | Refusal:
        """Run a probe, unless one has run for a layer that is set up like this one, and like these parts of it."""
        key = tuple(map(self._setup_of, (self.module, *parts)))
        return self.evidence.probe(self.rewrite, self.module, key, probe)

    def _setup_of(self, module: nn.Module) -> tuple[object, ...]:
        settings = self.evidence.survey.settings.get(self.indexes[module], ())
        shapes = (weight.shape for weight in module.parameters(recurse=False))
        functions = (id(value) for name, value in vars(module).items() if callable(value) and "forward" not in name)
        return type(module), *settings, *shapes, *functions
