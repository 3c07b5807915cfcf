"""Replays CUDA graphs as a device does: each kernel with its captured addresses and numbers, and without other Python.

Unlike a device, the stand-in also computes during a capture, because that gives the shapes of the results.
"""

import contextlib

import torch

_CUDAGraph = torch._C._CUDAGraph
#: The kernels of the graph that is being captured.
_kernels = None
#: The seed and the offset that torch has last written to the device for the random kernels of all graphs.
_philox = 0, 0


def install():
    torch.cuda.CUDAGraph.capture_begin = _capture_begin
    torch.cuda.CUDAGraph.capture_end = _capture_end
    torch.cuda.CUDAGraph.replay = _replay


def is_capturing():
    return _kernels is not None and torch.cuda.is_current_stream_capturing()


def launch(kernel):
    """Call a function that computes one kernel, and add it to the graph that is being captured."""
    if is_capturing():
        _kernels.append(kernel)
    return kernel()


def record(kernel):
    _kernels.append(kernel)


@contextlib.contextmanager
def drawing(generator):
    """Yield the function that gives a kernel its seed, which in a graph differs by replay.

    Every kernel advances the generator alike, so that those of attention leave the same masks to later ones.
    """
    seed, offset = _state_of(generator)
    if is_capturing():
        yield lambda: hash((_philox[0], _philox[1] + offset))
    else:
        yield lambda: hash((seed, offset))
    generator.set_state(torch.tensor([seed, offset + 4], device="cpu").view(torch.uint8))


def _state_of(generator):
    return tuple(generator.get_state().view(torch.int64).tolist())


def _default_state():
    return _state_of(torch.cuda.default_generators[torch.cuda.current_device()])


def _capture_begin(graph, pool=None, capture_error_mode="global"):
    global _kernels, _philox
    _philox = _default_state()[0], 0
    _CUDAGraph.capture_begin(graph, pool=pool, capture_error_mode=capture_error_mode)
    graph.kernels = _kernels = []


def _capture_end(graph):
    global _kernels
    _kernels = None
    _CUDAGraph.capture_end(graph)


def _replay(graph):
    global _philox
    before = _default_state()
    _CUDAGraph.replay(graph)
    if _default_state() != before:  # torch skips a graph that does not advance the generator
        _philox = before

    with torch._C.DisableTorchFunction(), torch.no_grad():
        for kernel in graph.kernels:
            kernel()
