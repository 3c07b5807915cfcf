"""Read new rows with the columns that a model was trained on."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from .columns import Columns, Layout
from .fields import FAILURE_COLUMNS, UnknownLayout, as_option, listed
from .formats import CURRENT, RunFormat
from .report import DataError
from .targets.column import Target

#: A value of ``--columns``.
Choices = Mapping[str, str]
_SECOND_INPUTS = {"context", "text_pair"}
_ANSWERS = {"answer", "label"}


@dataclass(frozen=True)
class Trained:
    """How a run has read its rows."""

    run_format: RunFormat = CURRENT
    #: The user's ``--columns``.
    chosen: Choices = field(default_factory=dict)
    #: The columns that were read, for each layout in the data. They are recorded from format 4 on.
    layouts: Sequence[Choices] = ()
    is_classifier: bool = False
    #: How an encoder has read its answers. It is recorded from format 5 on.
    target: Target | None = None


class TrainedColumns(Columns):
    """Prefers the user's columns, then the trained ones, and then any that give the same kind of input."""

    def __init__(self, kind: type[Columns], chosen: Choices, trained: Trained):
        chosen = _inputs(chosen) if kind.is_for_prompts else chosen
        purpose = trained.is_classifier, trained.target is not None
        super().__init__(chosen, trained.run_format, *purpose)
        self.is_for_prompts, self._trained = kind.is_for_prompts, trained
        self._layouts = sorted(trained.layouts or filter(None, [trained.chosen]), key=len, reverse=True)

        self._as_trained = [kind(each, self.format, *purpose) for each in self._completed(chosen)]
        self._by_name = [kind(chosen, each, *purpose) for each in dict.fromkeys([self.format, CURRENT])]
        self.is_numbered |= any(each.is_numbered for each in self._as_trained)

    def _completed(self, chosen: Choices) -> Iterator[Choices]:
        """Yield the user's choices with the trained ones added, first with the trained answer and then without it."""
        replaced = {field for group in (_SECOND_INPUTS, _ANSWERS) if group & chosen.keys() for field in group}
        for layout in self._layouts:
            kept = {field: name for field, name in layout.items() if field not in replaced}
            if self.has_chosen_input:
                is_plain_text = "text" in chosen and not self._trained.is_classifier
                kept = {} if is_plain_text else {field: kept[field] for field in kept.keys() & _ANSWERS}
            if self._trained.is_classifier and self._trained.layouts and "question" in kept:
                kept["text"] = kept.pop("question")

            if not self.is_for_prompts:
                yield {**kept, **chosen}
            is_exact = "text" in kept and bool(kept.keys() & _ANSWERS)
            if self.is_for_prompts or self._trained.is_classifier or not is_exact:
                yield {**_inputs(kept), **chosen}

    def _match(self, names: tuple[str, ...]) -> Layout:
        try:
            layout = _first_match([] if names == FAILURE_COLUMNS else self._as_trained, names)
        except DataError as error:
            return self._match_by_name(names, error)
        if self.has_chosen_input and self._lacks_pair(layout):
            raise UnknownLayout(f"{self._advice()}, but --columns names one text. Add text_pair=NAME")
        return layout

    def _match_by_name(self, names: tuple[str, ...], missing: DataError) -> Layout:
        if self.has_chosen_input or not self._layouts:
            return _first_match(self._by_name, names)

        refusal = UnknownLayout(
            f"{self._advice()}: {missing}. Rename the columns, or pass that option with other names"
        )
        try:
            layout = _first_match(self._by_name, names)
        except UnknownLayout:
            raise refusal from None

        # The questions in a file of wrong answers have been through the format string.
        has_format = "{" in "".join(_inputs(self._trained.chosen).values()) and names != FAILURE_COLUMNS
        is_different = has_format or self._needs_pair()
        is_ambiguous = len(layout.inputs) > 1 and bool(self._trained.layouts)
        if (has_format and self.is_for_prompts) or (self._trained.is_classifier and (is_different or is_ambiguous)):
            raise refusal
        if is_different or (self._trained.is_classifier and names != ("text",)):
            return layout._replace(warning=f"{self._advice()}, but here the input is {listed(layout.inputs)}")
        return layout

    def _needs_pair(self) -> bool:
        return all(layout.keys() & _SECOND_INPUTS for layout in self._layouts)

    def _lacks_pair(self, layout: Layout) -> bool:
        is_known = self._trained.is_classifier and bool(self._trained.layouts)
        return is_known and self._needs_pair() and len(layout.inputs) < 2

    def _advice(self) -> str:
        return f"the model was trained with {as_option(self._layouts[0])}"


def _inputs(choices: Choices) -> Choices:
    return {field: name for field, name in choices.items() if field not in (*_ANSWERS, "reasoning")}


def _first_match(matchers: Sequence[Columns], names: tuple[str, ...]) -> Layout:
    errors = []
    for matcher in matchers:
        try:
            return matcher.match(names)
        except DataError as error:
            errors.append(error)
    raise errors[-1] if errors else UnknownLayout(f"the columns are {listed(names)}")
