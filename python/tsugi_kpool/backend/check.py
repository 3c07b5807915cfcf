"""``check_backend``: compare a user's own batch with and without this package."""

import contextlib
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import torch
from peft.tuners.lora import LoraLayer
from torch import Tensor, nn
from transformers import PreTrainedModel

from .calls import CALLS, DecoderCalls
from .report import BackendReport, aligned
from .rewrites.probe import noise
from .swap import use_backend

#: A difference agrees up to this multiple of the rounding, which one batch measures only roughly.
_MARGIN = 2
#: Smaller differences always agree. torch's cross entropy in float32 alone moves GPT-2's gradient by 2e-4.
_NEGLIGIBLE = 1e-3
#: The same with the int8 GEMM, whose error exceeds the rounding of float16.
_NEGLIGIBLE_WITH_INT8 = 0.02
#: The rounding that ``torch.set_float32_matmul_precision`` allows: that of TF32 and of bfloat16.
_FLOAT32_EPS = {"tf32": 2**-10, "bf16": 2**-7}


@dataclass(frozen=True)
class BackendCheck:
    """The result of :func:`check_backend`. Differences are relative to PEFT's loss, and to the norm of its gradient.

    Attributes:
        loss: The loss with this package.
        peft_loss: The loss without it.
        loss_difference: The difference between the two.
        gradient_difference: The difference between the gradients of all trainable parameters.
        loss_rounding: How much PEFT's own loss changes when the outputs of its LoRA layers are rounded differently.
        gradient_rounding: The same for its gradient.
        seconds: The time of a forward and backward pass with this package, after one such pass.
        peft_seconds: The same without it.
        is_random: Whether the model drew random numbers all the same. The rounding then includes their effect.
        report: What was accelerated in these passes, and why anything else was not.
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

    @property
    def agrees(self) -> bool:
        """Whether both differences are of the size of the rounding."""
        uses_int8 = any("int8 GEMM" in layer.kernel for layer in self.report.layers)
        negligible = _NEGLIGIBLE_WITH_INT8 if uses_int8 else _NEGLIGIBLE
        # Rounding errors can cancel in the loss, which is one number, so the gradient's rounding bounds it too.
        bound = _MARGIN * max(self.loss_rounding, self.gradient_rounding) + negligible
        return self.loss_difference <= bound and self.gradient_difference <= bound

    def __str__(self) -> str:
        verdict = "agrees with PEFT up to rounding" if self.agrees else "DIFFERS from PEFT by more than rounding"
        losses = f"{self.peft_loss:.6g}", f"{self.loss:.6g}"
        speedup = self.peft_seconds / self.seconds
        rows = [
            ("", "PEFT", "tsugi-kpool", "difference", "PEFT's rounding"),
            ("loss", *losses, f"{self.loss_difference:.1e}", f"{self.loss_rounding:.1e}"),
            ("gradient", "", "", f"{self.gradient_difference:.1e}", f"{self.gradient_rounding:.1e}"),
            ("seconds", f"{self.peft_seconds:.3g}", f"{self.seconds:.3g}", f"{speedup:.1f}x speed", ""),
        ]
        lines = [f"check_backend: tsugi-kpool {verdict}", *aligned([*rows])]
        if self.is_random:
            lines.append("  The rounding includes the model's dropout. Call model.eval() for a sharper check.")
        return "\n".join([*lines, str(self.report)])


@dataclass(frozen=True)
class _Step:
    loss: float
    gradients: list[Tensor]
    seconds: float


def check_backend(model: nn.Module, batch: Mapping[str, object] | Tensor) -> BackendCheck:
    """Run a batch with and without this package, and print how much the loss and the gradients differ.

    It uses the options that ``use_backend`` has set on the model, or else the defaults, and takes four forward and
    backward passes. The layers run in evaluation mode, without dropout. The model's backend, gradients, buffers and
    modes, and the state of the random generators, stay as they were. Call it before wrapping the model in DDP or
    passing it to ``attach``, whose hooks would see these passes.

    Args:
        model: A module with trainable PEFT LoRA layers.
        batch: The keyword arguments of a call of the model, or its one input tensor, on the model's device. If the
            model returns no ``loss``, the distance of its first output from a fixed target takes that place.

    Returns:
        A :class:`BackendCheck`.

    Raises:
        TypeError: If ``model`` is not a module, or ``batch`` is neither a mapping nor a tensor.
        ValueError: If the model has no LoRA layer, or the loss has no finite gradient.

    Example:
        >>> batch = tokenizer(texts, return_tensors="pt", padding=True)
        >>> batch["labels"] = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
        >>> assert tsugi_kpool.check_backend(model, batch).agrees
    """
    if not isinstance(model, nn.Module):
        raise TypeError(f"check_backend: model is a {type(model).__name__}, expected a torch.nn.Module")
    if not isinstance(batch, Mapping | Tensor):
        raise TypeError(
            f"check_backend: batch is a {type(batch).__name__}, expected a mapping of arguments or a tensor"
        )
    if not any(isinstance(module, LoraLayer) for module in model.modules()):
        raise ValueError(f"check_backend: model is a {type(model).__name__} without LoRA layers")

    found = (vars(module).get(CALLS) for module in model.modules())
    options = next((calls for calls in found if isinstance(calls, DecoderCalls)), DecoderCalls())

    # Switching to PEFT first also gives this check its own counters.
    with _restoring(model), use_backend(model, "peft"):
        with _rounding_differently(model):
            other = _step(model, batch)
        state = _random_state()
        peft = _step(model, batch)
        is_random = not all(map(torch.equal, state, _random_state()))

        with use_backend(model, packing=options.packing, logits=options.logits) as report:
            _step(model, batch)  # which runs the self-test and the probes
            ours = _step(model, batch)

    if not 0 < _norm(peft.gradients) < math.inf:
        raise ValueError(f"check_backend: PEFT's gradient for batch has the norm {_norm(peft.gradients)}")
    check = BackendCheck(
        loss=ours.loss,
        peft_loss=peft.loss,
        loss_difference=_loss_difference(ours, peft),
        gradient_difference=_gradient_difference(ours, peft),
        loss_rounding=_loss_difference(other, peft),
        gradient_rounding=_gradient_difference(other, peft),
        seconds=ours.seconds,
        peft_seconds=peft.seconds,
        is_random=is_random,
        report=report,
    )
    print(check)
    return check


def _step(model: nn.Module, batch: Mapping[str, object] | Tensor) -> _Step:
    model.zero_grad()
    _synchronize()
    start = time.perf_counter()
    with torch.enable_grad():
        output = model(batch) if isinstance(batch, Tensor) else model(**batch)
        loss = _loss_of(output, None if isinstance(batch, Tensor) else batch.get("attention_mask"))
    if not loss.requires_grad:
        raise ValueError("check_backend: model has no trainable parameter; load the adapter with is_trainable=True")
    loss.backward()
    _synchronize()
    seconds = time.perf_counter() - start

    trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
    gradients = [torch.zeros_like(each) if each.grad is None else each.grad for each in trained]
    return _Step(loss.item(), gradients, seconds)


def _loss_of(output: object, mask: object) -> Tensor:
    if isinstance(output, Mapping):
        output = output["loss"] if output.get("loss") is not None else [*output.values()]
    first = output[0] if isinstance(output, tuple | list) and output else output
    if not isinstance(first, Tensor):
        raise TypeError(f"check_backend: model returned a {type(first).__name__}, expected a loss or a tensor")
    if first.ndim == 0:
        return first

    if isinstance(mask, Tensor) and first.ndim > 2 and mask.shape == first.shape[:2]:
        first = first[mask.bool().to(first.device)]
    return (first.float() - noise(first.shape[-1]).to(first.device)).square().mean()


def _random_state() -> list[Tensor]:
    return [torch.get_rng_state(), *(torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else ())]


def _synchronize() -> None:
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()


def _norm(tensors: list[Tensor]) -> float:
    return math.hypot(*(float(each.float().norm()) for each in tensors))


def _loss_difference(step: _Step, peft: _Step) -> float:
    return abs(step.loss - peft.loss) / (abs(peft.loss) or 1)


def _gradient_difference(step: _Step, peft: _Step) -> float:
    differences = [got.float() - want.float() for got, want in zip(step.gradients, peft.gradients)]
    return _norm(differences) / _norm(peft.gradients)


@contextlib.contextmanager
def _restoring(model: nn.Module) -> Iterator[None]:
    """Turn dropout off, and afterwards undo what the passes have changed."""
    gradients = {parameter: parameter.grad for parameter in model.parameters()}
    # Some modules replace a buffer instead of writing to it, together with a number that describes it.
    buffers = {module: dict(module._buffers) for module in model.modules() if module._buffers}
    attributes = {module: {k: v for k, v in vars(module).items() if type(v) in (int, float)} for module in buffers}
    values = {buffer: buffer.clone() for buffer in model.buffers()}
    # packing=True, logits=False and gradient checkpointing depend on the modes of these modules.
    keeps_mode = (each for each in model.modules() if isinstance(each, PreTrainedModel) or _is_checkpointed(each))
    evaluated = {each for each in model.modules() if each.training}.difference(keeps_mode)
    devices = sorted({parameter.device.index for parameter in gradients if parameter.is_cuda})

    try:
        for module in evaluated:
            module.training = False
        with torch.random.fork_rng(devices):
            yield
    finally:
        for module in evaluated:
            module.training = True
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        for module, own in buffers.items():
            module._buffers.update(own)
            vars(module).update(attributes[module])
        for buffer, value in values.items():
            buffer.data.copy_(value)


def _is_checkpointed(module: nn.Module) -> bool:
    return bool(vars(module).get("gradient_checkpointing"))


@contextlib.contextmanager
def _rounding_differently(model: nn.Module) -> Iterator[None]:
    """Move the outputs of the LoRA layers, and their gradients, by about one rounding error.

    That measures the dtype's rounding without a copy of the model in a wider dtype.
    """

    def move(values: Tensor) -> Tensor:
        eps = torch.finfo(values.dtype).eps
        if values.dtype is torch.float32:
            backend = "mkldnn" if values.is_cpu else "cuda"
            eps = _FLOAT32_EPS.get(torch._C._get_fp32_precision_getter(backend, "matmul"), eps)
        return values + values.detach() * torch.empty_like(values).uniform_(-eps / 2, eps / 2)

    def hook(module: nn.Module, inputs: object, output: object) -> object:
        if not (isinstance(output, Tensor) and output.is_floating_point()):
            return output
        moved = move(output)
        if moved.requires_grad:
            moved.register_hook(move)
        return moved

    with contextlib.ExitStack() as hooks:
        for layer in (module for module in model.modules() if isinstance(module, LoraLayer)):
            hooks.enter_context(layer.register_forward_hook(hook))
        yield
