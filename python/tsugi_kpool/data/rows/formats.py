"""How a run of each folder format reads its rows and is planned. A resumed run and its adapter keep their format."""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class RunFormat:
    number: int
    #: ``earlier.py`` reads and tokenizes the rows, and those tokens identify the run.
    is_identified_by_tokens: bool = False
    #: The adapter belongs on ``AutoModelForCausalLM``, and PEFT chooses its layers.
    adapts_text_class: bool = False
    #: Each rank has its own batch, unless the user says otherwise.
    has_batch_per_rank: bool = False
    #: Labels, summaries and the files of other tools are recognized, and a workbook's cells are read as displayed.
    reads_tasks: bool = True
    #: A folder gives the split that is asked for.
    reads_splits: bool = True
    #: The goal follows from the rows, facts are varied, and conversations are not cut at the default length.
    has_goals: bool = True
    #: ``text`` beside an answer in ``--columns`` is the input, and a column ``text_pair`` is a second one.
    reads_text_pairs: bool = True
    #: An encoder gets the texts of a pair apart, learns sets of labels and numbers too, and is calibrated.
    has_problem_types: bool = True
    #: For an encoder, ``data/rows/targets`` finds and reads the target column, and other columns have no effect.
    reads_targets: bool = True
    #: Sets get a fitted threshold, a run at a coordinator is calibrated too, and the loss is from before that.
    fits_decisions: bool = True
    #: A new run turns thinking off for answers without reasoning. A resumed one follows its own settings.
    chooses_prompts: bool = True
    #: A folder's PDF, Word and HTML files are read, and it is refused if most of its files would be left out.
    reads_documents: bool = True
    #: Documents, chats and code pages are read as today. Other runs get today's rows too, unless they stored theirs.
    has_corrected_readers: bool = True
    #: People's messages are never memorized by default.
    generalizes_dialogue: bool = True
    #: A conversation beyond the maximum length is split between exchanges, instead of being truncated.
    splits_conversations: bool = True
    #: With thinking off, answers also follow a prompt that opens the reasoning; see ``training/rehearsal.py``.
    closes_reasoning: bool = True


CURRENT = RunFormat(7)
_SIXTH = replace(
    CURRENT,
    number=6,
    has_corrected_readers=False,
    generalizes_dialogue=False,
    splits_conversations=False,
    closes_reasoning=False,
)
_FIFTH = replace(_SIXTH, number=5, reads_documents=False)
_FOURTH = replace(_FIFTH, number=4, reads_targets=False, fits_decisions=False, chooses_prompts=False)
_THIRD = replace(_FOURTH, number=3, reads_text_pairs=False, has_problem_types=False)
_SECOND = replace(_THIRD, number=2, reads_tasks=False, reads_splits=False, has_goals=False)
_FIRST = replace(_SECOND, number=1, is_identified_by_tokens=True, adapts_text_class=True, has_batch_per_rank=True)
FORMATS = {each.number: each for each in (_FIRST, _SECOND, _THIRD, _FOURTH, _FIFTH, _SIXTH, CURRENT)}
