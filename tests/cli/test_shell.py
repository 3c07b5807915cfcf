"""The line that sets an environment variable in the user's shell."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tsugi_kpool.cli.common import shell_assignment


@pytest.mark.parametrize(
    "platform, environment, line",
    [
        ("linux", {}, "export NAME='[::1]:80#ab'"),
        ("linux", {"SHELL": "/bin/bash", "PROMPT": "$"}, "export NAME='[::1]:80#ab'"),
        ("darwin", {"SHELL": "/bin/zsh"}, "export NAME='[::1]:80#ab'"),
        ("darwin", {"SHELL": "/opt/homebrew/bin/fish"}, "set -gx NAME '[::1]:80#ab'"),
        ("linux", {"SHELL": "/bin/tcsh"}, "setenv NAME '[::1]:80#ab'"),
        ("linux", {"SHELL": "/usr/bin/pwsh"}, "$env:NAME = '[::1]:80#ab'"),
        ("win32", {}, "$env:NAME = '[::1]:80#ab'"),
        ("win32", {"PROMPT": "$P$G"}, 'set "NAME=[::1]:80#ab"'),
        ("win32", {"SHELL": r"C:\Program Files\Git\usr\bin\bash.exe"}, "export NAME='[::1]:80#ab'"),
    ],
)
def test_line_follows_the_shell(monkeypatch, platform, environment, line):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        patch.setattr(os, "environ", environment)
        assert shell_assignment("NAME", "[::1]:80#ab") == line


def test_posix_shell_reads_the_value_back(monkeypatch):
    monkeypatch.setenv("SHELL", "/bin/sh")
    value = "it's $HOME \\ #1"
    script = f"{shell_assignment('NAME', value)}; printenv NAME"
    assert subprocess.check_output(["sh", "-c", script], text=True) == f"{value}\n"
