"""Printed commands keep a user's names whole in each system's shell."""

import subprocess
import sys

import pytest

from tsugi_kpool.util import shell


def test_posix_shell_reads_the_words_back():
    words = ["shop's faq {v2}", "$HOME", "a;b", "", "back\\slash", '"quoted"', "東京"]
    done = subprocess.run(shell.join(["printf", "%s\\n", *words]), shell=True, capture_output=True, check=True)
    assert done.stdout.decode().splitlines() == words


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"faq\merged\Modelfile", r"faq\merged\Modelfile"),
        (r"C:\Q&A (new)\faq", r'"C:\Q&A (new)\faq"'),
        ("my faq\\", '"my faq\\\\"'),
        ('question=Say "hi"', '"question=Say ""hi"""'),
        ("", '""'),
    ],
)
def test_windows_gets_double_quotes(monkeypatch, word, quoted):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        found = shell.quote(word)
    assert found == quoted
