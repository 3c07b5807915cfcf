"""The result of ``check_backend``, and the bounds that tell an error from rounding."""

from dataclasses import dataclass

from ..report.backend_report import BackendReport, aligned

#: A gradient agrees up to this multiple of its rounding, which one batch measures only roughly.
MARGIN = 2
TRAINERS_STEP = "the trainer's step"
#: The same for a loss. It is one number, so its rounding varies more.
_LOSS_MARGIN = 6
#: Smaller differences always agree. torch's cross entropy in float32 alone moves GPT-2's gradient by 2e-4.
_NEGLIGIBLE, _NEGLIGIBLE_IN_LOSS = 1e-3, 1e-4
_LEFT_PADDING = (
    "  A label is predicted from left padding, whose output depends on the attention kernel. "
    "Pad on the right, or set the label of each row's first token to -100."
)


@dataclass(frozen=True)
class Comparison:
    """A relative difference, and the most that rounding explains."""

    subject: str
    difference: float
    bound: float
    #: A wider bound would hide errors that matter for training.
    widest_bound: float = 0.5

    @property
    def verdict(self) -> str:
        if not self.difference <= self.bound:  # or is NaN
            return "DIFFERS"
        return "agrees" if self.bound <= self.widest_bound else "inconclusive"


def gradient_bound(rounding: float) -> float:
    return MARGIN * rounding + _NEGLIGIBLE


def loss_bound(rounding: float) -> float:
    return _LOSS_MARGIN * rounding + _NEGLIGIBLE_IN_LOSS


@dataclass(frozen=True)
class BackendCheck:
    """The result of :func:`check_backend`. Differences are relative to PEFT's loss, and to the norm of its gradient.

    Attributes:
        loss: The loss with this package, with the dropout rates at zero.
        peft_loss: The loss without it.
        loss_difference: The difference between the two.
        gradient_difference: The difference between the gradients of all trainable parameters.
        loss_rounding: How much PEFT's own loss changes when the outputs of its linear layers are rounded differently.
        gradient_rounding: The same for its gradient.
        seconds: The time of a forward and backward pass with this package and with dropout, after one such pass.
        peft_seconds: The same without this package.
        is_random: Whether the model drew random numbers with its dropout rates at zero. If the two backends drew
            different ones, the rounding includes their effect.
        report: What was accelerated in these passes, and why anything else was not.
        further: The comparisons of single parameters and operators, of dropout and of recomputation.
        without_approximations: The two differences if int8 and the sampled output layer are replaced by exact
            results, which is how they are compared with the rounding. None if the step uses neither.
        reads_left_padding: Whether a label of the batch is predicted from a position of left padding.
    """

    loss: float
    peft_loss: float
    loss_difference: float
    gradient_difference: float
    loss_rounding: float
    gradient_rounding: float
    seconds: float
    peft_seconds: float
    is_random: bool
    report: BackendReport
    further: tuple[Comparison, ...] = ()
    without_approximations: tuple[float, float] | None = None
    reads_left_padding: bool = False

    @property
    def comparisons(self) -> tuple[Comparison, ...]:
        """All that was compared, each with a ``subject``, a ``difference``, a ``bound`` and a ``verdict``."""
        of_loss, of_gradient = self.without_approximations or (self.loss_difference, self.gradient_difference)
        loss = Comparison("loss", of_loss, loss_bound(self.loss_rounding))
        gradient = Comparison("gradient", of_gradient, gradient_bound(self.gradient_rounding))
        return loss, gradient, *self.further

    @property
    def agrees(self) -> bool:
        """Whether all differences are of the size of the rounding."""
        return all(each.verdict != "DIFFERS" for each in self.comparisons)

    @property
    def is_conclusive(self) -> bool:
        """False if nothing differs, but the rounding could hide a large error in some comparison."""
        return not self.agrees or all(each.verdict == "agrees" for each in self.comparisons)

    def __str__(self) -> str:
        unclear = [each.subject for each in self.comparisons if each.verdict == "inconclusive"]
        if not self.agrees:
            verdict = "tsugi-kpool DIFFERS from PEFT by more than rounding"
        elif "gradient" in unclear:
            verdict = "inconclusive"
        else:
            verdict = "tsugi-kpool agrees with PEFT up to rounding" + ", but not all is conclusive" * bool(unclear)

        speedup = self.peft_seconds / self.seconds
        values: list[tuple[str, ...]] = [
            ("", "PEFT", "tsugi-kpool", ""),
            ("loss", f"{self.peft_loss:.6g}", f"{self.loss:.6g}", ""),
            ("seconds", f"{self.peft_seconds:.3g}", f"{self.seconds:.3g}", f"{speedup:.1f}x speed"),
        ]
        rows: list[tuple[str, ...]] = [("", "difference", "bound", "")]
        for each in self.comparisons:
            rows.append((each.subject, f"{each.difference:.1e}", f"{each.bound:.1e}", each.verdict))

        lines = [f"check_backend: {verdict}", *aligned(values), *aligned(rows)]
        if self.reads_left_padding and not self.agrees:
            lines.append(_LEFT_PADDING)
        if TRAINERS_STEP in unclear:
            unclear.remove(TRAINERS_STEP)
            lines.append("  TRL's trainer calls this model in its own way. Pass the trainer to check its step.")
        if unclear:
            cause = "the model's own randomness" if self.is_random else "the rounding"
            lines.append(f"  Where it is inconclusive, {cause} is too wide to tell. A float32 model rounds least.")
        return "\n".join([*lines, str(self.report)])
