"""The choice of an interface for Gloo."""

import os

import psutil
import pytest

from tsugi_kpool.comm import interfaces

VARIABLE = "GLOO_SOCKET_IFNAME"


@pytest.mark.parametrize(
    ("chosen", "address", "is_name_local", "expected"),
    [
        (None, "192.0.2.1", True, "eth1"),
        ("ib0", "192.0.2.1", True, "ib0"),
        (None, "192.0.2.1", False, None),
        (None, "127.0.0.1", True, None),
        (None, "192.0.2.9", True, None),
    ],
)
def test_only_an_unreachable_default_is_replaced(monkeypatch, chosen, address, is_name_local, expected):
    entry = next(iter(psutil.net_if_addrs().values()))[0]
    table = {"lo": [entry._replace(address="127.0.0.1")], "eth1": [entry._replace(address="192.0.2.1")]}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: table)
    monkeypatch.setattr(interfaces, "_is_name_local", lambda: is_name_local)
    monkeypatch.delenv(VARIABLE, raising=False)
    if chosen:
        monkeypatch.setenv(VARIABLE, chosen)

    with interfaces.reachable_gloo(address):
        assert os.environ.get(VARIABLE) == expected
    assert os.environ.get(VARIABLE) == chosen
