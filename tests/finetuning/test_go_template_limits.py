"""A Go template or a Modelfile from a stranger is read or refused, with work that grows no faster than its size."""

import random
import re

import pytest

from support import sampling
from support.go_templates import TEMPLATES
from tsugi_kpool.finetuning.gguf.errors import UnsupportedError
from tsugi_kpool.finetuning.gguf.text import go_syntax, modelfile_syntax
from tsugi_kpool.finetuning.gguf.text.go_template import Settings, to_jinja
from tsugi_kpool.finetuning.gguf.text.modelfile_syntax import commands_in, storable_template

RUNTIME = len(to_jinja("{{ toTypeScriptType . }}", Settings()))
PIECES = '{{ }} {{- -}} /* */ ( ) | := = $x . .Messages " ` \\ \\x end else if range with print eq printf %s'.split()


def nested(function, depth):
    return "{{ " + f"({function} " * depth + ".System" + " .System .Prompt)" * depth + " }}"


@pytest.mark.parametrize("function", ["print", "eq"])
def test_calls_that_repeat_their_operands_are_not_nested_without_bound(function):
    assert "template uses {{" not in to_jinja(nested(function, 2), Settings())

    compiled = to_jinja(nested(function, 60), Settings())
    assert "template uses {{" in compiled and len(compiled) < 2 * RUNTIME


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ("x" * 200_001, "has 200,001 characters, and the limit is 200,000"),
        ("{{ if . }}" * 101 + "{{ end }}" * 101, "nests more than 100 blocks"),
        ("{{ if . }}" + "{{ else if . }}" * 100 + "{{ end }}", "nests more than 100 blocks"),
        (f'{{{{ eq "{"x" * 900}" {". " * 3000}}}}}', "characters in Jinja, and the limit is 2,000,000"),
        *[(opening * 30_000, "a {{ that is not closed") for opening in ("{{ x ", "{{/*}}", '{{ "\\', "{{- ")],
    ],
    ids=lambda value: value[:16],
)
def test_a_template_beyond_a_limit_is_refused(template, cause):
    with pytest.raises(UnsupportedError, match=re.escape(cause)):
        to_jinja(template, Settings())


def test_long_runs_of_spaces_are_trimmed_only_beside_a_dash():
    spaces = " " * 60_000
    nodes = go_syntax.parse(f"a{spaces}b{spaces}{{{{- . -}}}}{spaces}{{{{- . }}}}")
    assert nodes == [f"a{spaces}b", go_syntax.Action(["."]), go_syntax.Action(["."])]


def test_a_quote_that_does_not_end_is_part_of_its_line():
    assert list(commands_in('SYSTEM "Hi" there\r\n' * 200_000)) == [("SYSTEM", '"Hi" there')] * 200_000


def test_a_modelfile_beyond_the_limit_is_refused():
    with pytest.raises(UnsupportedError, match="the limit is 10,000,000"):
        list(commands_in(" " * (modelfile_syntax.MAX_CHARACTERS + 1)))


def damaged(draw):
    template = draw.choice(list(TEMPLATES.values()))
    for _ in range(draw.randint(1, 4)):
        start = draw.randrange(len(template) + 1)
        end = start + draw.choice([0, 0, 1, 3, 20])
        new = draw.choice(["", f" {draw.choice(PIECES)} ", draw.choice(PIECES), template[start:end] * 30])
        template = template[:start] + new + template[end:]
    return template


def test_damaged_templates_are_compiled_or_refused():
    draw, compiled = random.Random(0), 0
    for _ in range(10_000 if sampling.EXHAUSTIVE else 500):
        template = damaged(draw)
        storable_template(template)
        try:
            assert len(to_jinja(template, Settings())) < RUNTIME + 200 * len(template), template
            compiled += 1
        except UnsupportedError:
            pass
    assert compiled > 100
