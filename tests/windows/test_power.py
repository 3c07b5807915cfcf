"""The calls that keep Windows awake and fast, and that turn on its colors."""

import ctypes
import sys
from unittest import mock

import pytest

from tsugi_kpool.util import windows


@pytest.fixture
def kernel32(monkeypatch):
    library = mock.Mock(**{"SetThreadExecutionState.return_value": -(2**31), "GetStdHandle.return_value": 7})
    monkeypatch.setattr(windows, "_kernel32", lambda: library)
    return library


def test_settings_are_restored_after_a_failure(kernel32):
    with pytest.raises(KeyboardInterrupt), windows.at_full_speed():
        raise KeyboardInterrupt

    assert [call.args[0].value for call in kernel32.SetThreadExecutionState.mock_calls] == [0x80000001, 0x80000000]
    assert [[*call.args[2]] for call in kernel32.SetProcessInformation.mock_calls] == [[1, 1, 0], [1, 0, 0]]


@pytest.mark.parametrize("accepts", [0, 1])
def test_colors_need_a_console_that_accepts_their_mode(kernel32, accepts):
    kernel32.SetConsoleMode.return_value = accepts
    assert windows.enable_colors() == accepts
    assert kernel32.SetConsoleMode.call_args.args[1] == 4


@pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
def test_windows_stays_awake():
    with windows.at_full_speed():
        assert ctypes.WinDLL("kernel32").SetThreadExecutionState(1) & 1
