"""Recognize the layout of a row from the names of its columns."""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...util import shell
from .fields import FAILURE_COLUMNS, Field, Reference, UnknownLayout, as_option, chosen_fields, listed, normalize
from .formats import CURRENT, FORMATS, RunFormat
from .report import DataError

__all__ = ["NAMES", "Columns", "InputColumns", "Layout", "UnknownLayout", "normalize"]

#: The column names of each field. The second group counts only if the row has no name from the first.
NAMES = {
    "messages": ("messages conversations", "conversation dialogue dialog chat"),
    "question": ("question instruction prompt", "query input user human"),
    "answer": ("answer output completion response", "assistant reply"),
    "context": ("input", "context"),
    "system": ("system system_prompt system_message", ""),
    "history": ("history", ""),
    "tools": ("tools", "functions"),
    "reasoning": ("", ""),
    "text": ("text", ""),
}
#: A third group, which the runs of earlier releases do not have.
_LATER = {
    "messages": "contents",
    "context": "passage story body paragraph article",
    "system": "systeminstruction system_instruction",
    "tools": "toolconfig tool_config",
}
#: Names that count only if the row has no layout without them.
_LAST_RESORT = {
    "question": "q questions instructions prompts queries inputs",
    "answer": "a answers outputs completions responses replies",
    "text": "texts",
}
#: The inputs of a task, and what it predicts from them. The first group that a row has counts.
_INPUTS = ("text", "texts sentence utterance review review_text comment comment_text tweet sms", "message content body")
_DOCUMENTS = ("dialogue article document",)
_PAIRS = [("premise", "hypothesis"), ("sentence1", "sentence2"), ("text1", "text2"), ("question1", "question2")]
_LABELS = (
    "label_text label_name",
    "label labels",
    "category categories class intent intents sentiment emotion polarity topic tag tags target",
)
LABEL_NAMES = " ".join(_LABELS).split()
_REWRITES = ("summary highlights translation",)
_EXPECTED = "messages, conversations, instruction/output, prompt/completion, question/answer, text/label or text"
_CONVERSATION = ("messages", "system", "tools")
_PROMPT = ("question", "context", "system", "history", "tools")
#: The fields of a classifier in ``--columns``, and those that they stand for.
_ALIASES = {"text": "question", "text_pair": "context", "label": "answer"}

#: The columns that could be each field.
Candidates = dict[str, list[Field]]


class Layout(NamedTuple):
    fields: dict[str, Field]
    #: The names of the columns that define it, such as "question/answer".
    name: str
    #: Whether the name of its answer column says that the answers are labels.
    has_labels: bool = False
    #: How to read the same columns in another way.
    note: str = ""
    warning: str = ""
    #: The value of ``--columns`` that reads other files in this way.
    choices: tuple[tuple[str, str], ...] = ()
    #: The names of the columns that make the prompt.
    inputs: tuple[str, ...] = ()
    #: A column that is named like a label, and is not read.
    unused_label: str = ""

    @property
    def columns(self) -> set[int]:
        return {column for field in self.fields.values() for column in field.columns}


class Columns:
    """Maps the fields of a layout to columns.

    Args:
        chosen: The user's choices, which take precedence.
        run_format: Recognize only what the release did that wrote this format.
        is_classifier: The rows are known to be for labels, so a chosen ``text`` is their input.
        for_encoder: Only the texts and the target count, so a column such as ``system`` must be chosen to be read.
    """

    #: The fields that define a layout.
    REQUIRED = ("messages", "question", "answer", "text")

    #: Whether rows are to be answered. Each of them then counts, even if it is empty.
    is_for_prompts = False
    #: Whether any table is read, whatever the names of its columns.
    takes_any = False

    def __init__(
        self,
        chosen: Mapping[str, str],
        run_format: RunFormat = CURRENT,
        is_classifier: bool = False,
        for_encoder: bool = False,
    ):
        self.format, self.given, self.for_encoder = run_format, dict(chosen), for_encoder
        self._is_classifier = is_classifier or "label" in chosen
        is_answered = "answer" in chosen or self.is_for_prompts
        has_answer = self._is_classifier or (is_answered and run_format.reads_text_pairs)
        #: Whether the chosen texts are the whole input, so that no column joins them because of its name.
        self._is_exact = "text" in chosen and (has_answer or "text_pair" in chosen)
        aliases = _ALIASES if self._is_exact else _ALIASES | {"text": "text"}
        self._chosen = {aliases.get(field, field): name for field, name in chosen.items()}
        if len(self._chosen) < len(chosen):
            alias = next(field for field in chosen if aliases.get(field) in chosen.keys() - {field})
            raise DataError(f"--columns has both {alias} and {aliases[alias]}, which are the same field. Remove one")

        #: Whether columns are chosen by number, as in a table without a header.
        self.is_numbered = bool(chosen) and all(
            normalize(part).isdecimal() for part in "+".join(chosen.values()).split("+")
        )
        self.is_chosen = bool(chosen)
        self.has_chosen_input = bool(chosen.keys() & {"question", "text", "messages"})
        self.match = functools.lru_cache(256)(self._match)

    def _match(self, names: tuple[str, ...]) -> Layout:
        """Return the layout of these columns. Raise ``DataError`` if there is none, or more than one."""
        try:
            layout = self._recognize(names)
        except DataError as error:
            if (earlier := self._without_tasks(names)) is None:
                raise
            return earlier._replace(note="", warning=f"only {earlier.name} is read: {error}")

        earlier = None if layout.note or names == FAILURE_COLUMNS else self._without_tasks(names)
        if earlier and earlier.inputs != layout.inputs:
            return layout._replace(note=_other_reading(earlier, names))
        return layout

    def _without_tasks(self, names: tuple[str, ...]) -> Layout | None:
        """Return the layout that runs of format 2 give these columns. What they have accepted stays accepted."""
        if self.is_for_prompts or self._is_exact or self._is_classifier or not self.format.reads_tasks:
            return None
        if self.for_encoder:  # which those runs did not have
            return None
        try:
            return Columns(self.given, FORMATS[2])._recognize(names)
        except DataError:
            return None

    def _recognize(self, names: tuple[str, ...]) -> Layout:
        try:
            return self._match_with(names, {})
        except UnknownLayout:
            return self._match_with(names, _LAST_RESORT)

    def _match_with(self, names: tuple[str, ...], more: Mapping[str, str]) -> Layout:
        found = self._candidates(names, more)
        has_own_layout = self._is_conversation(found, names) or "text" in self._chosen
        if self._is_exact:
            self._keep_chosen_inputs(found, names)
        elif self.format.reads_tasks and not has_own_layout:
            self._add_task(found, names)
            _add_choices(found, names)

        wanted = [field for field in self._layout(found, names) if field in found]
        for field in wanted:
            if len(found[field]) > 1:
                rivals = [names[each.columns[0]] for each in found[field]]
                plain = f", or train on the texts alone with {_plain_text(found, names)}" if "text" in found else ""
                raise DataError(
                    f"the columns {listed(rivals)} could each be the {field}. Rename one, or choose with "
                    f"--columns {field}=NAME{plain}"
                )
        return self._describe({field: found[field][0] for field in wanted}, found, names)

    def _candidates(self, names: tuple[str, ...], more: Mapping[str, str]) -> Candidates:
        chosen = self._chosen
        if names == FAILURE_COLUMNS and self.format.reads_tasks:  # whose column "answer" holds the model's mistakes
            chosen = {"answer": "expected"} | chosen

        found = {field: chosen_fields(choice, names) for field, choice in chosen.items()}
        for field, usual in NAMES.items():
            if self.for_encoder and field in ("system", "history", "tools"):
                continue
            later = _LATER.get(field, "") if self.format.reads_tasks else ""
            if field == "context" and self.format.reads_text_pairs:
                later += " text_pair"
            if field not in found and (fields := _named((*usual, later, more.get(field, "")), names, found)):
                found[field] = fields
        return found

    def _is_conversation(self, found: Candidates, names: Sequence[str]) -> bool:
        """Return whether a column is certain to hold the whole conversation."""
        if "messages" not in found or "answer" in self._chosen:
            return False
        return "messages" in self._chosen or _key(found["messages"], names) in NAMES["messages"][0].split()

    def _keep_chosen_inputs(self, found: Candidates, names: Sequence[str]) -> None:
        for field in {"messages", "context", "text"} - self._chosen.keys():
            found.pop(field, None)
        if "answer" not in self._chosen and (labels := _named(_LABELS, names, found)):
            found["answer"] = labels

    def _add_task(self, found: Candidates, names: Sequence[str]) -> None:
        """Take a text for the question, and its label or its summary for the answer."""
        if "question" in found and "answer" in found:
            return
        labels = _named(_LABELS, names, found)
        rewrites = _named(_REWRITES, names, found)
        if "text" in found and rewrites and not ("answer" in found or labels):
            text, target = (names[each[0].columns[0]] for each in (found["text"], rewrites))
            pair = shell.quote(f"question={text},answer={target}")
            raise DataError(
                f"{target!r} may be what the model should write for {text!r}. If so, pass --columns {pair}. To train "
                f"on the texts alone, pass {_plain_text(found, names)}"
            )

        if "answer" in self._chosen and "question" not in found and "messages" in found:  # preference data
            found["question"] = found["messages"]
        elif "answer" in found or labels or rewrites:
            if inputs := _inputs(found, names, _DOCUMENTS if rewrites or "messages" not in found else ()):
                found.pop("context", None)
                found |= inputs | {"answer": found.get("answer") or rewrites or labels}

    def _layout(self, found: Candidates, names: Sequence[str]) -> Sequence[str]:
        has_pair = "question" in found and "answer" in found
        if "text" in self._chosen:
            return ["text"]
        if self._is_conversation(found, names):
            return _CONVERSATION
        if "messages" in found and "answer" not in self._chosen and not (has_pair or "text" in found):
            return _CONVERSATION
        if has_pair:
            return "question", "answer", *_PROMPT[1:], "reasoning"

        halves = [f for f in ("question", "answer") if _is_content(f, found, names)]
        if "text" in found and not halves:
            return ["text"]
        if {"chosen", "rejected"} <= {*map(normalize, names)}:
            raise UnknownLayout(
                "this is preference data. To train on its chosen answers alone, pass --columns answer=chosen (or "
                "messages=chosen); to learn from the comparison, use TRL's DPOTrainer"
            )
        if {"input", "preferred_output"} <= {*map(normalize, names)}:
            raise UnknownLayout(
                "this is preference data. To train on its preferred answers alone, pass --columns "
                "question=input.messages,answer=preferred_output; to learn from the comparison, use TRL's DPOTrainer"
            )
        problem = f"no {'answer' if halves == ['question'] else 'question'} column" if halves else "unknown layout"
        raise UnknownLayout(
            f"{problem}: found {listed(names)}, expected {_EXPECTED}. For other names, pass "
            "--columns question=NAME,answer=NAME or --columns text=NAME, and without a header, question=1,answer=2"
        )

    def _describe(self, fields: dict[str, Field], found: Candidates, names: Sequence[str]) -> Layout:
        defining = (field for name, field in fields.items() if name in self.REQUIRED)
        name = "/".join("+".join(normalize(names[column]) for column in field.columns) for field in defining)
        answer = names[fields["answer"].columns[0]] if "answer" in fields else ""
        has_labels = normalize(answer) in LABEL_NAMES and normalize(answer) != "target"
        has_labels |= bool(answer) and self._is_classifier

        note = ""
        has_note = not (self.is_chosen or self.for_encoder)
        if answer and "text" in found and found["text"] == found["question"] and has_note:
            note = f"{answer!r} is predicted from the text. To train on the texts alone, pass "
            note += _plain_text(found, names)
        elif "text" in fields and sum(map(bool, names)) > 1 and has_note:
            text = names[fields["text"].columns[0]]
            note = f"to predict another column from the text, pass --columns question={text},answer=NAME"

        prompt = [fields[field] for field in ("messages", "question", "context") if field in fields]
        inputs = tuple(names[column] for field in prompt for column in field.columns)
        labels = [] if has_labels else _named(_LABELS, names, {field: [each] for field, each in fields.items()})
        unused_label = labels[0].choice(names) if len(labels) == 1 else ""
        return Layout(
            fields, name, has_labels, note, "", self._choices(fields, names, has_labels), inputs, unused_label
        )

    def _choices(self, fields: dict[str, Field], names: Sequence[str], has_labels: bool) -> tuple[tuple[str, str], ...]:
        """Optional fields such as ``system`` are left out if their names have identified them."""
        spellings = {"question": "text", "context": "text_pair"} if self._is_exact or has_labels else {}
        spellings |= {"answer": "label"} if has_labels else {}
        kept = (field for field in fields if field in (*self.REQUIRED, "context", *self._chosen))
        return tuple((spellings.get(field, field), fields[field].choice(names)) for field in kept)


class InputColumns(Columns):
    """The same for rows whose answers a model is to give."""

    is_for_prompts = True

    def _add_task(self, found: Candidates, names: Sequence[str]) -> None:
        is_open = self._is_classifier or not _is_content("question", found, names)
        if is_open and "question" not in self._chosen and (inputs := _inputs(found, names, _DOCUMENTS)):
            found.pop("context", None)
            found |= inputs

    def _layout(self, found: Candidates, names: Sequence[str]) -> Sequence[str]:
        if "text" in self._chosen:
            found["question"] = found["text"]
        if self._is_conversation(found, names) or ("messages" in found and "question" not in found):
            return _CONVERSATION
        if "question" not in found:
            raise UnknownLayout(
                f"no input column: found {listed(names)}, expected text, question, prompt or messages. For another "
                "name, pass --columns question=NAME, and without a header, --columns question=1"
            )
        return _PROMPT


class AnyColumns(Columns):
    """Accepts every table with two columns or more, so that its values can be examined."""

    takes_any = True

    def _match(self, names: tuple[str, ...]) -> Layout:
        if len(names) < 2:
            raise UnknownLayout(f"found {listed(names)}, expected a column of texts and one of labels or numbers")
        return Layout({}, "table")


def _other_reading(layout: Layout, names: Sequence[str]) -> str:
    choices = dict(layout.choices)
    if "question" in choices:  # only this spelling keeps other columns out of the input
        choices = {"text": choices.pop("question"), **choices}
    return f"to read only {listed([names[column] for column in sorted(layout.columns)])}, pass {as_option(choices)}"


def _key(fields: list[Field], names: Sequence[str]) -> str:
    return normalize(names[fields[0].columns[0]])


def _is_content(field: str, found: Candidates, names: Sequence[str]) -> bool:
    """Return whether the field has a column, other than one such as "user" that may only name the row's author."""
    return field in found and _key(found[field], names) not in ("user", "human")


def _named(groups: Sequence[str], names: Sequence[str], taken: Candidates) -> list[Field]:
    """Return the columns of the first group of names that has any, without those that are taken."""
    used = {normalize(names[column]) for fields in taken.values() for field in fields for column in field.columns}
    for group in groups:
        wanted = set(group.split()) - used
        if fields := [Field.of(column) for column, name in enumerate(names) if normalize(name) in wanted]:
            return fields
    return []


def _inputs(found: Candidates, names: Sequence[str], more: Sequence[str]) -> Candidates:
    """Return the question of a task, and its context if it has two inputs."""
    for first, second in _PAIRS:
        pair = {"question": _named([first], names, {}), "context": _named([second], names, {})}
        if all(pair.values()):
            return pair

    asked = {"question": found["question"]} if _is_content("question", found, names) else {}
    text = _named((*_INPUTS, *more), names, asked)
    inputs = [each for each in (asked.get("question"), text, found.get("context")) if each]
    inputs = inputs[:1] + [each for each in inputs[1:] if each != inputs[0]]
    return dict(zip(("question", "context"), inputs)) if asked or text else {}


def _add_choices(found: Candidates, names: Sequence[str]) -> None:
    """Show the model the options of a multiple-choice question, which stand in the columns A, B, C and so on."""
    pieces: list[str | Reference] = []
    for letter in "abcdefghij":
        spellings = f"{letter} option_{letter} choice_{letter}"
        if not (columns := _named([spellings], names, found)):
            break
        pieces += ["\n" * bool(pieces) + f"{letter.upper()}. ", columns[0].pieces[0]]

    if len(pieces) < 4:
        pieces = [each.pieces[0] for each in _named(["choices options"], names, found)[:1]]
    if pieces and "question" in found:
        before = [*found["context"][0].pieces, "\n\n"] if "context" in found else []
        found["context"] = [Field((*before, *pieces), is_format=True)]


def _plain_text(found: Candidates, names: Sequence[str]) -> str:
    return "--columns " + shell.quote(f"text={names[found['text'][0].columns[0]]}")
