"""The functions on the call stack that will get a model's output, and which of them are known to hand it on."""

import sys
from collections.abc import Collection, Iterator, Mapping
from types import FrameType


def _functions(names_by_module: Mapping[str, str]) -> frozenset[str]:
    return frozenset(f"{module}.{name}" for module, names in names_by_module.items() for name in names.split())


#: These hand a model's output on, at most in another dtype or on another device.
WRAPPERS = _functions(
    {
        "accelerate.hooks": "new_forward",
        "accelerate.utils.operations": "__call__ forward",
        "deepspeed.runtime.engine": "forward",
        "deepspeed.utils.nvtx": "wrapped_fn",
        "peft.peft_model": "forward",
        "peft.tuners.tuners_utils": "forward",
        "torch._compile": "inner",
        "torch._dynamo.eval_frame": "__call__ _fn compile_wrapper",
        "torch.amp.autocast_mode": "decorate_autocast",
        "torch.nn.modules.module": "_wrapped_call_impl _call_impl inner",
        "torch.nn.parallel.distributed": "forward _run_ddp_forward",
        "torch.utils._contextlib": "decorate_context",
        "transformers.utils.deprecation": "wrapped_func",
        "transformers.utils.generic": "wrapper",
        "transformers.utils.output_capturing": "wrapper",
    }
)

TRAINER = "transformers.trainer.compute_loss"
SFT = "trl.trainer.sft_trainer.compute_loss"
DISTILLATION = "trl.trainer.distillation_trainer._compute_loss"
OF_DISTILLATION = _functions(
    {
        "trl.extras.profiling": "wrapper",
        "trl.models.utils": "__call__ wrapped_forward",
        "trl.trainer.distillation_trainer": "_get_last_hidden_state",
    }
)

SENTENCES = "sentence_transformers."
SENTENCE_MODEL = f"{SENTENCES}base.model.forward"
#: A cached loss repeats its passes during the backward pass. Both must pack, or their dropout would differ.
SENTENCE_STEPS = (f"{SENTENCES}base.trainer.compute_loss", f"{SENTENCES}base.losses.gradcache.embed_minibatch")
_SENTENCE_LOSSES = """batch_all_triplet batch_hard_soft_margin_triplet batch_hard_triplet batch_semi_hard_triplet
    contrastive cosent cosine_similarity distill_kl_div embed_distill gist_embed margin_mse matryoshka mse
    multiple_negatives_ranking multiple_negatives_symmetric_ranking online_contrastive softmax triplet""".split()
#: The functions of sentence-transformers that read only pooled embeddings.
OF_SENTENCES = frozenset(
    {
        SENTENCE_MODEL,
        f"{SENTENCES}base.losses.merged_forward.embed_columns",
        f"{SENTENCES}base.modules.transformer.forward",
        f"{SENTENCES}sentence_transformer.losses.matryoshka.__call__",
        *(f"{SENTENCES}sentence_transformer.losses.{name}.forward" for name in _SENTENCE_LOSSES),
    }
)

_READERS = frozenset({TRAINER, SFT, DISTILLATION, *SENTENCE_STEPS})
KNOWN = _READERS | WRAPPERS | OF_DISTILLATION | OF_SENTENCES
_KNOWN_MODULES = frozenset(name.rpartition(".")[0] for name in KNOWN)
#: The method names that identify a trainer, in any package.
_STEPS = ("compute_loss", "training_step")
#: What lies between a model and its backbone. The probes are responsible for it.
_MODEL_CODE = ("transformers.models.", "transformers.modeling_layers")
#: Parts of the libraries that are not meant to be known.
_UNSUPPORTED = ("peft.mixed_model", "peft.tuners.", "transformers.generation", "transformers.integrations")


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def name_of(frame: FrameType) -> str:
    return f"{module_of(frame)}.{frame.f_code.co_name}"


def callers() -> Iterator[FrameType]:
    """Yield the running functions of other packages, the innermost first. A comprehension is part of its function."""
    frame: FrameType | None = sys._getframe(1)  # a frame that held itself would keep the pass's tensors alive
    while frame is not None:
        if not module_of(frame).startswith("tsugi_kpool.") and frame.f_code.co_name != "<listcomp>":
            yield frame
        frame = frame.f_back


def known_callers(readers: Collection[str], also_through: Collection[str] = ()) -> list[FrameType]:
    """Return the callers up to one of these functions, or none unless all before it only hand the output on."""
    frames = []
    for frame in callers():
        frames.append(frame)
        name = name_of(frame)
        if name in readers:
            return frames
        if name not in WRAPPERS and name not in also_through:
            break
    return []


def callers_in_trainer() -> list[FrameType]:
    """Return the callers of a model up to the step of any trainer, or none if there is no trainer."""
    frames = []
    for frame in callers():
        if not module_of(frame).startswith(_MODEL_CODE):
            frames.append(frame)
        if frame.f_code.co_name in _STEPS or name_of(frame) in _READERS:
            return frames
    return []


def is_of_another_release(frame: FrameType) -> bool:
    """Return whether this unknown function is in a place where the tested releases have only known ones."""
    module = module_of(frame)
    is_of_library = module.startswith(("accelerate.", "peft.", "transformers."))
    return module in _KNOWN_MODULES or (is_of_library and not module.startswith(_UNSUPPORTED))
