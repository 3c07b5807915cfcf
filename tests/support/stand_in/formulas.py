"""Fills the results of torch's fused CUDA operators, after their own code has checked and allocated everything.

Each function gets the arguments by name and the results as CPU tensors, and the parameters of torch's launches.
"""

import itertools

import torch

_CAUSAL_FROM_BOTTOM_RIGHT = 2


class _Attention:
    """A call of FlashAttention or of the memory-efficient kernel, on rows or on sequences of different lengths."""

    def __init__(self, arguments, launches):
        self.arguments, self._launches = arguments, launches
        self.is_flash = "is_causal" in arguments
        self.heads, self.width = arguments["query"].shape[-2:]
        self.groups = self.heads // arguments["key"].shape[-2]
        self.scale = self.width**-0.5 if arguments.get("scale") is None else arguments["scale"]

    def sequences(self):
        """Return the index of each sequence's queries and of its keys."""
        starts = [self.arguments[f"{'cum_seq' if self.is_flash else 'cu_seqlens'}_{side}"] for side in "qk"]
        if starts[0] is None:
            return [(row, row) for row in range(len(self.arguments["query"]))]

        spans = [[slice(*span) for span in itertools.pairwise(each.tolist())] for each in starts]
        return [(queries, keys) if self.is_flash else ((0, queries), (0, keys)) for queries, keys in zip(*spans)]

    def states(self, name, tokens):
        """Return [heads, tokens, width]."""
        states = self.arguments[name][tokens].transpose(0, 1).float()
        return states.repeat_interleave(self.heads // len(states), 0)

    def scores(self, row, queries, keys):
        scores = self.states("query", queries) @ self.states("key", keys).mT * self.scale
        if self.arguments.get("bias") is not None:
            scores += self.arguments["bias"][row]

        kind = self.arguments.get("custom_mask_type", _CAUSAL_FROM_BOTTOM_RIGHT * self.arguments.get("is_causal", 0))
        _, m, n = scores.shape
        distance = torch.arange(m)[:, None] - torch.arange(n) + (n - m) * (kind == _CAUSAL_FROM_BOTTOM_RIGHT)
        if kind:
            scores.masked_fill_(distance < 0, -torch.inf)
        if self.arguments.get("window_size_left") not in (None, -1):
            scores.masked_fill_(distance > self.arguments["window_size_left"], -torch.inf)
        return scores

    def dropout_factors(self, seed, row, shape):
        """The stream of each head begins at a multiple of ``num_queries * num_keys``, as torch passes them."""
        if not (p := self.arguments["dropout_p"]):
            return 1

        stride = shape.numel()
        if not self.is_flash:  # the two follow head_dim and head_dim_value
            parameters = self._launches[-1]
            start = next(i for i in range(20, 60) if parameters[i] == parameters[i + 1] == self.width)
            stride = parameters[start + 2] * parameters[start + 3]

        first = int(seed.flatten().view(torch.int64)[0])
        seeds = [first + (row * self.heads + head) * stride for head in range(self.heads)]
        noise = torch.stack([torch.rand(shape, generator=torch.Generator().manual_seed(each)) for each in seeds])
        return (noise > p) / (1 - p)


def _of_sequence(logsumexp, row, queries, length):
    return logsumexp[:, queries] if logsumexp.ndim == 2 else logsumexp[row, :, :length]


def attention_forward(arguments, results, launches):
    call = _Attention(arguments, launches)
    output, logsumexp, seed, *_ = results
    if arguments["dropout_p"]:
        seed.view(torch.int64).random_(2**40)

    for row, (queries, keys) in enumerate(call.sequences()):
        scores = call.scores(row, queries, keys)
        sums = scores.logsumexp(-1).nan_to_num(torch.nan, neginf=0)
        if logsumexp.numel():
            _of_sequence(logsumexp, row, queries, scores.shape[1]).copy_(sums)

        weights = (scores - sums[..., None]).exp() * call.dropout_factors(seed, row, scores.shape[1:])
        output[queries] = (weights.to(output.dtype).float() @ call.states("value", keys)).transpose(0, 1)


def attention_backward(arguments, results, launches):
    call = _Attention(arguments, launches)
    seed = arguments["rng_state" if call.is_flash else "philox_seed"]

    for row, (queries, keys) in enumerate(call.sequences()):
        scores = call.scores(row, queries, keys)
        weights = (scores - _of_sequence(arguments["logsumexp"], row, queries, scores.shape[1])[..., None]).exp()
        kept = call.dropout_factors(seed, row, scores.shape[1:])

        grad = call.states("grad_out" if call.is_flash else "grad_out_", queries)
        mean = (grad * call.states("out", queries)).sum(-1, True)
        of_scores = weights * (grad @ call.states("value", keys).mT * kept - mean) * call.scale
        results[0][queries] = (of_scores @ call.states("key", keys)).transpose(0, 1)

        of_key, of_value = of_scores.mT @ call.states("query", queries), (weights * kept).mT @ grad
        for result, gradient in zip(results[1:], (of_key, of_value)):
            result[keys] = gradient.unflatten(0, (-1, call.groups)).sum(1).transpose(0, 1)


def _weight_of(arguments):
    return 1 if arguments["weight"] is None else arguments["weight"].float()


def rms_norm(arguments, results, launches):
    x, (output, rstd) = arguments["input"].float(), results
    rstd.copy_((x.square().mean(-1, True) + arguments["eps"]).rsqrt())
    output.copy_(x * rstd * _weight_of(arguments))


def rms_norm_backward(arguments, results, launches):
    normalized, grad = arguments["input"] * arguments["rstd"], arguments["grad_out"].float()
    weighted = grad * _weight_of(arguments)
    of_input = (weighted - normalized * (weighted * normalized).mean(-1, True)) * arguments["rstd"]
    for result, gradient in zip(results, (of_input, (grad * normalized).flatten(0, -2).sum(0))):
        if result is not None:
            result.copy_(gradient)


def empty(arguments, result, launches):
    """New memory holds NaN, so that a kernel which reads it is noticed."""
    if result.is_floating_point() and 0 not in result.stride():
        result.fill_(torch.nan)


FORMULAS = {
    "_efficient_attention_forward": attention_forward,
    "_efficient_attention_backward": attention_backward,
    "_flash_attention_forward": attention_forward,
    "_flash_attention_backward": attention_backward,
    "_fused_rms_norm": rms_norm,
    "_fused_rms_norm_backward": rms_norm_backward,
    "empty": empty,
    "empty_strided": empty,
}
