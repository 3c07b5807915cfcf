"""Which layers of a mapped mixture of experts are read ahead, and that the system reads them."""

import gc
import os
import sys
import threading
import weakref

import numpy as np
import psutil
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from tsugi_kpool.backend.frozen import read_ahead
from tsugi_kpool.backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.util import pages

LAYERS, EXPERTS, ROWS, BLOCK = 6, 4, 1024, 34
HEAD = LAYERS


class Model(nn.Module):
    def __init__(self, path):
        super().__init__()
        path.write_bytes(bytes((LAYERS + 1) * ROWS * BLOCK))
        self.file = torch.from_numpy(np.memmap(path, mode="c"))
        *matrices, head = (GgufWeight(each, "Q8_0", 32, torch.float32) for each in self.file.view(-1, ROWS, BLOCK))
        experts = [ExpertWeight([matrix], ExpertLayout(EXPERTS)) for matrix in matrices]
        self.layers = nn.ModuleList(nn.ParameterList([nn.Parameter(each, False)]) for each in experts)
        read_ahead.enable(self, head)


def wait_for_readers():
    for thread in threading.enumerate():
        if thread.name == "read-ahead":
            thread.join()


@pytest.fixture(autouse=True)
def small_layers(monkeypatch):
    monkeypatch.setattr(read_ahead, "_LEAST_BYTES", 0)


@pytest.fixture
def layers_read(tmp_path, monkeypatch):
    model = Model(tmp_path / "model")
    addresses = []
    monkeypatch.setattr(read_ahead, "fetch_pages", lambda address, size: addresses.append(address))

    def use(layer, is_backward=False, rows=64):
        addresses.clear()
        read_ahead.note_use([model.layers[layer][0].detach()], rows, is_backward)
        wait_for_readers()
        return [(address - model.file.data_ptr()) / (ROWS * BLOCK) for address in addresses]

    return use


def test_layers_are_read_in_the_direction_of_the_pass(layers_read):
    assert layers_read(0) == [0, 1, 2]
    assert layers_read(5) == [5, HEAD]
    assert layers_read(5, is_backward=True) == [5, 4, 3]
    assert layers_read(1, is_backward=True) == [1, 0]


def test_generation_reads_nothing_ahead(layers_read):
    assert layers_read(2, rows=2) == []


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_a_recomputation_reads_the_layers_below(layers_read, use_reentrant):
    found = []

    def layer(x):
        found.append(layers_read(3))
        return x.sin()

    checkpoint(layer, torch.ones(1, requires_grad=True), use_reentrant=use_reentrant).backward()
    assert found == [[3, 4, 5], [3, 2, 1]]


def test_other_weights_are_ignored():
    plain = torch.ones(EXPERTS, 8)
    for weight in plain, ExpertWeight([plain], ExpertLayout(EXPERTS)):
        read_ahead.note_use([weight], 64, False)


def test_the_file_is_unmapped_with_its_model(tmp_path):
    model = Model(tmp_path / "model")
    read_ahead.note_use([model.layers[0][0]], 64, False)
    blocks = weakref.ref(model.layers[0][0].first_part.blocks)
    del model
    gc.collect()
    wait_for_readers()
    assert blocks() is None


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the resident pages of a mapping")
def test_pages_become_resident_and_a_truncated_file_does_no_harm(tmp_path):
    path, size = tmp_path / "file", 2**20
    path.write_bytes(bytes(size))
    mapped = np.memmap(path, mode="c")
    pages.fetch_pages(mapped.ctypes.data + 5, size - 5)
    resident = {each.path: each.rss for each in psutil.Process().memory_maps()}
    assert resident[os.path.realpath(path)] == size or not pages._populate(mapped.ctypes.data, mapped.ctypes.data + 1)

    os.truncate(path, 0)
    pages.fetch_pages(mapped.ctypes.data, size)
