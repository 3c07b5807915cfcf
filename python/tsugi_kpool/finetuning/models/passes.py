"""What a forward and backward pass costs on a CPU, and how many tokens it should therefore have.

Each pass packs every weight that it uses. ``sparsity`` is the weights of the layers over those that a token passes,
so a mixture of experts needs that many times the tokens of a dense model.
"""

import math

#: The fixed cost of a dense model's pass, mostly to read the weights, in tokens.
_FIXED_TOKENS = 100
#: A shorter pass mostly waits for the weights. With checkpointing, this one takes a few percent of their memory.
_LEAST_TOKENS = 256
#: Beyond this many tokens, a pass is no faster per token. A fast GPU needs about 4,000 to hide the host's time.
MAX_TOKENS = 8192
#: The time of a step with gradient checkpointing, relative to one without.
CHECKPOINTING_COST = 1.5


def fixed_tokens(sparsity: float) -> int:
    return round(_FIXED_TOKENS * sparsity)


def least_tokens(sparsity: float) -> int:
    return min(2 ** round(math.log2(_LEAST_TOKENS * sparsity)), MAX_TOKENS // 2)


def most_tokens(sparsity: float) -> int:
    return min(4 * least_tokens(sparsity), MAX_TOKENS)


def evicting_tokens(sparsity: float, needed: int, fits: bool) -> int:
    """Return the tokens for which a pass may push a mapped file out of the memory, in which that ``fits`` or not.

    Experts are read ahead, which costs less than smaller passes or checkpointing. A dense model waits for the disk.
    """
    if not fits:
        return max(most_tokens(sparsity), needed)
    return max(2 * least_tokens(sparsity), needed) if sparsity > 1 else 0


def rounded_down(tokens: float) -> int:
    """A power of two does not follow every change of the free memory, which would change the rounding."""
    return 2 ** (max(int(tokens), 1).bit_length() - 1)


def step_cost(step_tokens: float, pass_tokens: int, sparsity: float) -> float:
    """Return the time of a step in tokens."""
    return step_tokens + math.ceil(step_tokens / pass_tokens) * fixed_tokens(sparsity)


def gains_by_checkpointing(step_tokens: float, plain: float, checkpointed: float, sparsity: float) -> bool:
    """Return whether fewer passes save more than recomputing costs, given the tokens that fit in each kind of pass."""
    without = step_cost(step_tokens, rounded_down(plain), sparsity)
    recomputed = step_cost(step_tokens, rounded_down(checkpointed), sparsity)
    return sparsity > 1 and CHECKPOINTING_COST * recomputed < without
