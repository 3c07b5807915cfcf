"""Makes the stand-in devices compute, in a process of ``python -m support.stand_in``.

Tensors are real CUDA tensors and no dispatch mode is active, so this package, autocast, GradScaler, accelerate and
bitsandbytes all take their GPU branches. torch's CPU kernels are registered for the CUDA key, and work on the same
memory. ``formulas.py`` has the operators without one, ``launches.py`` runs this package's own kernels, and
``graphs.py`` replays all of them.
"""

import contextlib
import functools
import re
import warnings
import weakref

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._pytree import tree_map_only

from support import stand_in
from support.stand_in import graphs, launches
from support.stand_in.formulas import FORMULAS
from support.stand_in.values import CPU, on_host, tensors_in, variable
from tsugi_kpool.ops import selftest_int8

_LAUNCHES_NOTHING = re.compile(
    "resize_|set_|is_set_to|record_stream|_local_scalar_dense|_fused_sdp_choice|_scaled_dot.*|_efficientzero.*"
)
_ALSO_REPLACED = ("aten::copy_", "aten::convolution", "aten::convolution_backward")
_MIXES_DEVICES = re.compile("copy_|index|_index_put_impl_|_foreach_.*")
_RETURNS_TO_THE_HOST = re.compile("nonzero|masked_select|equal|bincount|_?unique.*")
MATMULS = ("mm", "bmm", "addmm", "addmm_", "baddbmm")

#: The calls for which torch has chosen cuDNN's attention, which builds a plan for each.
cudnn_plans = set()
_libraries = []
#: The tensors that stand for pinned ones, by address.
_pinned = weakref.WeakValueDictionary()


@functools.cache
def start():
    import bitsandbytes  # noqa: F401

    launches.install()
    graphs.install()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
        _replace_kernels("bitsandbytes")
        _replace_kernels("aten").impl("_scaled_dot_product_cudnn_attention", _instead_of_cudnn, "AutogradCUDA")
    Tensor.pin_memory = _pin_memory
    torch.cuda._sleep = lambda cycles: None
    selftest_int8.HOPPERS.clear()  # the executor lacks their instructions
    stand_in.pass_self_tests()


def _pin_memory(tensor, device=None):
    pinned = tensor.clone()
    _pinned[pinned.data_ptr()] = pinned
    return pinned


def _replace_kernels(namespace):
    _libraries.append(library := torch.library.Library(namespace, "IMPL"))
    for full_name in torch._C._dispatch_get_all_op_names():
        name, _, overload = full_name.removeprefix(f"{namespace}::").partition(".")
        if "::" in name or _LAUNCHES_NOTHING.fullmatch(name):
            continue
        if full_name in _ALSO_REPLACED or torch._C._dispatch_has_kernel_for_dispatch_key(full_name, "CUDA"):
            op = getattr(getattr(getattr(torch.ops, namespace), name), overload or "default")
            if not op.is_view:
                library.impl(op, _kernel_for(op), "CUDA", with_keyset=True, allow_override=True)
    return library


def _kernel_for(op):
    name, original = op._opname, torch.library.get_kernel(op, "CUDA")
    parameters = [argument.name for argument in op._schema.arguments]
    is_random = torch.Tag.nondeterministic_seeded in op.tags and "backward" not in name

    def by_formula(keys, args, kwargs):
        with launches.of_torch() as launched:
            results = original.call_boxed(keys, *args, **kwargs)
        named = dict(zip(parameters, _for_host(args))) | {key: _for_host(value) for key, value in kwargs.items()}
        compute = functools.partial(FORMULAS[name], named, _for_host(results), launched)
        compute()
        return results, compute

    def by_cpu(keys, args, kwargs):
        result = _on_cpu(op, args, kwargs)
        return result, _on_addresses(op, args, kwargs, result) if graphs.is_capturing() else None

    def kernel(keys, *args, **kwargs):
        launches.calls[name] += 1
        draws = is_random and dict(zip(parameters, args)).get("dropout_p", True)
        with torch._C.DisableTorchFunction(), _drawing(args, kwargs) if draws else contextlib.nullcontext() as seed:
            with _seeded(seed):
                result, again = (by_formula if name in FORMULAS else by_cpu)(keys, args, kwargs)
            if graphs.is_capturing():
                graphs.record(_seeded(seed)(again))
        return result

    return kernel


def _drawing(args, kwargs):
    """Draw from the device's generator, whose state checkpointing must restore."""
    device = tensors_in([*args, *kwargs.values()])[0].device
    return graphs.drawing(kwargs.get("generator") or torch.cuda.default_generators[device.index])


@contextlib.contextmanager
def _seeded(seed):
    """Seed the CPU's kernels, and leave its generator as it is."""
    with torch.random.fork_rng([], enabled=seed is not None):
        if seed is not None:
            torch.default_generator.manual_seed(seed())
        yield


def _on_addresses(op, args, kwargs, result):
    """Return a function that computes this call again in the same memory, which it does not keep allocated."""
    args, kwargs = tree_map_only(Tensor, lambda x: x.clone() if x.is_cpu else x, (args, kwargs))
    args, options = _for_host(args), {key: _for_host(value) for key, value in kwargs.items()}
    is_in_place = op._schema.returns and op._schema.returns[0].alias_info
    targets = [] if is_in_place else _for_host(tensors_in([result]))

    def compute():
        for target, value in zip(targets, tensors_in([_call(op, [*args], options)])):
            target.copy_(value)

    return compute


def _on_cpu(op, args, kwargs):
    name = op._opname
    devices = {x.device for x in tensors_in([*args, *kwargs.values()]) if x.is_cuda or x.ndim}
    if len(devices) > 1 and not _MIXES_DEVICES.fullmatch(name):
        raise RuntimeError(f"{name}: expected all tensors to be on the same device, found {devices}")
    variable("waits").value += _waits(name, args)
    if graphs.is_capturing() and (_waits(name, args) or len(devices) > 1):  # a graph would keep the host's address
        torch.cuda.current_stream().synchronize()  # which ends the capture with an error

    options = {key: _for_host(value) for key, value in kwargs.items()}
    result = _call(op, _for_host(args), options)
    if not (op._schema.returns and op._schema.returns[0].alias_info):
        return _upload(result, next((each for each in devices if each != CPU), "cuda"))

    outputs = [argument.name for argument in op._schema.arguments if argument.is_out]
    for key in outputs:
        if kwargs[key].shape != options[key].shape:
            on_host(kwargs[key].resize_(options[key].shape)).copy_(options[key])
    if len(outputs) > 1:
        return tuple(kwargs[key] for key in outputs)
    return kwargs[outputs[0]] if outputs else args[0]


def _waits(name, args):
    """Return whether the real kernel makes the host wait for the device."""
    if name == "copy_":
        target, source, *non_blocking = args
        is_pageable = source.is_cpu and source.nbytes > 2**16 and source.data_ptr() not in _pinned
        return target.is_cuda != source.is_cuda and (is_pageable or not any(non_blocking)) and target.numel() > 0
    if name == "index":
        return any(index.dtype is torch.bool or index.is_cpu for index in tensors_in(args[1]))
    return bool(_RETURNS_TO_THE_HOST.fullmatch(name))


def _call(op, args, options):
    """Call the CPU's kernel, also with the arguments that only CUDA's takes."""
    name = op._opname
    if name in ("_softmax", "_log_softmax") and args[2]:  # half_to_float
        return op(args[0].float(), args[1], False)
    if name.endswith("softmax_backward_data"):
        return op(*args[:3], args[0].dtype).to(args[3])
    if name in ("index_add", "index_add_") and args[0].itemsize == 2 and not options:
        return _add_atomically(args[0] if name == "index_add_" else args[0].clone(), *args[1:])
    if name == "histc":
        return op(args[0].double(), *args[1:]).to(args[0].dtype)
    if name in MATMULS and args[1].dtype is not torch.float64:
        return _matmul(name, args, **options)

    # The dispatcher passes a number that it has wrapped in a tensor as a number again.
    has_number = len(args) > 1 and type(args[1]) in (int, float) and str(op._schema.arguments[1].type) == "Tensor"
    needs_other_overload = has_number and not name.startswith(("add", "mul", "div", "sub"))
    return (op.overloadpacket if needs_other_overload else op)(*args, **options)


def _add_atomically(target, dim, index, source):
    """Round to 16 bits after each addition, where the CPU's kernel sums in float32."""
    for position, place in enumerate(index.tolist()):
        target.select(dim, place).add_(source.select(dim, position))
    return target


def _matmul(name, args, out=None, **factors):
    """Accumulate in float32, as cuBLAS does."""
    out_dtype = args.pop() if isinstance(args[-1], torch.dtype) else None
    if len({x.dtype for x in (args[-2:] if out_dtype else args)}) > 1:
        raise RuntimeError(f"{name}: the matrices differ in dtype")
    launches.count_matmul(args[-1].dtype)

    result = getattr(torch, name.rstrip("_"))(*map(Tensor.float, args), **factors).to(out_dtype or args[0].dtype)
    out = args[0] if name == "addmm_" else out
    return result if out is None else out.resize_(result.shape).copy_(result)


def _for_host(value):
    if isinstance(value, Tensor):
        return on_host(value)
    if isinstance(value, list | tuple):
        return [*map(_for_host, value)]
    if isinstance(value, torch.Generator):
        return None
    return CPU if isinstance(value, torch.device) else value


def _upload(value, device):
    if isinstance(value, list | tuple):
        return type(value)(_upload(each, device) for each in value)
    if not isinstance(value, Tensor):
        return value
    result = torch.empty_like(value, device=device)
    on_host(result).copy_(value)
    return result


def _instead_of_cudnn(query, key, value, bias, has_backward, dropout_p=0.0, is_causal=False, debug=False, scale=None):
    cudnn_plans.add((query.shape, key.shape, is_causal, has_backward))
    key, value = (each.repeat_interleave(query.shape[1] // each.shape[1], 1) for each in (key, value))
    with sdpa_kernel(SDPBackend.EFFICIENT_ATTENTION):
        output = F.scaled_dot_product_attention(query, key, value, bias, dropout_p, is_causal, scale=scale)
    return output, *[output] * 3, 0, 0, *[output] * 3  # only the first result is read
