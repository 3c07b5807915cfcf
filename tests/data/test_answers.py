"""Each answer that ``--goal answer`` trains is true when it is read alone, in every format of its document."""

import io
import zipfile
from pathlib import Path

import pytest

from tsugi_kpool import FinetuneConfig
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.dataset import Examples

A = "Pour solvents or acids into the sink beside the entrance of the workshop."
B = "Lend your key card to a visitor, a relative or another member of the club."
LEAD = "You must not:"
FORBIDDEN = [f"{LEAD} {A}", f"{LEAD} {B}"]
LONG = "Members must never, " + "whatever a steward may have told them, " * 8 + "prop the fire door open."
SPACE = 'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def answers(name, content):
    Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    examples = Examples(name, "train", FinetuneConfig("model", name, goal="answer"), Console(False))
    return [*dict.fromkeys(answer for _, answer in examples.exchanges())]


MARKDOWN = {
    "a lead": (f"{LEAD}\n\n- {A}\n- {B}", FORBIDDEN),
    "letters": (f"{LEAD}\n(a) {A}\n(b) {B}", FORBIDDEN),
    "no bullets": (f"{LEAD}\n\n{A}\n\n{B}\n\nThe hall opens at nine.", [*FORBIDDEN, "The hall opens at nine."]),
    "a heading": (f"# Club\n## Verboten\n\n- {A}\n- {B}", [f"Verboten: {A}", f"Verboten: {B}"]),
    "a higher heading": ("# Not covered\n## Dental\n\n- Crowns\n- Braces", ["Not covered: Dental: Crowns; Braces"]),
    "a paragraph below a heading": (f"## Forbidden\n\n{A}", [f"Forbidden: {A}"]),
    "a lead without a colon": (
        f"The following is forbidden.\n\n1. {A}\n2. {B}",
        [f"The following is forbidden. {each}" for each in (A, B)],
    ),
    "a lead that refers back": (
        f"Misuse is punished.\n\nThis includes:\n\n- {A}",
        ["Misuse is punished.", f"Misuse is punished. This includes: {A}"],
    ),
    "an unrelated sentence": (
        f"## Tasks\n\nThe hall is new.\n\n- {A}\n- {B}",
        ["The hall is new.", f"Tasks: {A}", f"Tasks: {B}"],
    ),
    "nested lists": (
        f"Guests:\n\n- may never\n  - {A}\n  - {B}\n- may sit.",
        [f"Guests: may never: {A}", f"Guests: may never: {B}", "Guests: may sit."],
    ),
    "a paragraph within a list": (
        f"{LEAD}\n\n- {A}\n\n  It blocks the pipe.\n\n- {B}",
        [FORBIDDEN[0], f"{LEAD} {A} It blocks the pipe.", FORBIDDEN[1]],
    ),
    "a condition after a list": (
        f"{LEAD}\n\n- smoke\n- sing\n\nunless a steward agrees.",
        [f"{LEAD} {act} unless a steward agrees." for act in ("smoke", "sing")],
    ),
    "a long sentence": (LONG, [LONG]),
    "an exception": (
        "Guests are welcome. This does not hold at night. It is quiet.",
        ["Guests are welcome. This does not hold at night.", "It is quiet."],
    ),
    "a guessed heading": (
        "Intro.\n\nDogs stay outside\n\nCats are fine.",
        ["Intro.", "Dogs stay outside: Cats are fine."],
    ),
    "two columns": ("Allowed | Forbidden\n--- | ---\ndogs | cats", ["Allowed: dogs; Forbidden: cats"]),
    "empty cells": (
        "|  | Basic | Plus |\n|---|---|---|\n| Sauna | | yes |\n| Towels | free | |",
        ["Sauna; Plus: yes", "Towels; Basic: free"],
    ),
    "two tables": (
        "| a | b |\n|---|---|\n| 1 | 2 |\n\n| c | d |\n|---|---|\n| 3 | x \\| y |",
        ["a: 1; b: 2", "c: 3; d: x | y"],
    ),
    "lists in a cell": (
        f"| Place | Rules |\n|---|---|\n| Hall | You may:<br>- {'sit ' * 70}down.<br>{LEAD}<br>- {A}<br>- {B} |",
        [f"Place: Hall; Rules: {each}" for each in (f"You may: {'sit ' * 70}down.", *FORBIDDEN)],
    ),
    "hidden text": (
        "---\ntitle: Fees\n---\n<!-- Old:\n\nIt is free.\n-->\nIt costs ~~80~~ 120[^1] euros<sup>2</sup>.",
        ["It costs 120 euros."],
    ),
    "a comment in code": ("Write `<!--` and `-->` around it.", ["Write `<!--` and `-->` around it."]),
}


@pytest.mark.parametrize("name", MARKDOWN)
def test_markdown(name):
    text, expected = MARKDOWN[name]
    assert answers("a.md", text) == expected


def test_a_nested_item_keeps_its_parent_wherever_the_file_is_cut_into_rows():
    items = "".join(f"  - Use machine {number} at night.\n\n" for number in range(200))
    found = answers("a.md", f"Guests:\n\n- may never:\n\n{items}")
    assert found == [f"Guests: may never: Use machine {number} at night." for number in range(200)]


def table(*rows):
    return "<table>" + "".join(f"<tr>{row}" for row in rows) + "</table>"


HTML = {
    "tags that are not closed": (f"<p>{LEAD}<ul><li>{A}<li>{B}</ul><p>The end.", [*FORBIDDEN, "The end."]),
    "a bold lead": (f"<p><b>{LEAD}</b></p><ol><li><p>{A}</p></li><li>{B}</li></ol>", FORBIDDEN),
    "nested lists": (f"<ul><li>{LEAD}<ul><li>{A}<li>{B}</ul></ul>", FORBIDDEN),
    "definitions": (f"<dl><dt>Forbidden<dd>{A}<dd>{B}</dl>", [f"Forbidden: {A}", f"Forbidden: {B}"]),
    "spans": (
        table(
            "<th rowspan=2>Plan<th colspan=2>Fee",
            "<th>month<th>year",
            "<td rowspan=2>Student<td>10<td>95",
            "<td colspan=2>free in May",
        ),
        ["Plan: Student; Fee month: 10; Fee year: 95", "Plan: Student; Fee month: free in May; Fee year: free in May"],
    ),
    "sections": (
        table("<caption>Cover</caption><th>Item<th>Limit", "<td colspan=2>Not for guests", "<td>Sauna<td>2"),
        ["Cover: Not for guests: Item: Sauna; Limit: 2"],
    ),
    "no header": (table("<td>Ann<td>3<td>Oslo", "<td>Bo<td>4<td>Lima"), ["Ann; 3; Oslo", "Bo; 4; Lima"]),
    "a table for the layout": (table(f"<td><h2>Forbidden</h2>{A}<td>"), [f"Forbidden: {A}"]),
    "hidden text": (
        "<style>.old, #x {display: none} .tab {display: none} .tab.open {display: block}"
        "@media print {.wide {display: none}}</style><p class=old>One.<p style='DISPLAY:none'>Two.<p hidden>Three."
        "<p class='tab open'>Four.<p class=wide>It costs <s>80</s> <del>90</del> 120 euros.<!-- Five. -->",
        ["Four.", "It costs 120 euros."],
    ),
    "superscripts": (
        "<p>It costs 50<sup><a href='#n'>7</a></sup> euros<sup>2</sup> "
        "for 10<sup>3</sup> m<sup>2</sup> on the 1<sup>st</sup>.",
        ["It costs 50 euros for 10³ m² on the 1st."],
    ),
}


@pytest.mark.parametrize("name", HTML)
def test_html(name):
    text, expected = HTML[name]
    assert answers("a.html", text) == expected


def run(text, properties=""):
    return f'<w:r><w:rPr>{properties}</w:rPr><w:t xml:space="preserve">{text}</w:t></w:r>'


def paragraph(*runs, level=None):
    numbering = "" if level is None else f'<w:numPr><w:ilvl w:val="{level}"/><w:numId w:val="1"/></w:numPr>'
    return f"<w:p><w:pPr>{numbering}</w:pPr>{''.join(runs)}</w:p>"


def word_row(*texts, merged=""):
    cells = (f"<w:tc><w:tcPr>{merged * (not n)}</w:tcPr>{paragraph(run(text))}</w:tc>" for n, text in enumerate(texts))
    return f"<w:tr>{''.join(cells)}</w:tr>"


def word(*blocks):
    levels = "".join(f'<w:lvl w:ilvl="{level}"><w:numFmt w:val="bullet"/></w:lvl>' for level in (0, 1))
    parts = {
        "document": f"<w:body>{''.join(blocks)}</w:body>",
        "styles": '<w:style w:type="character" w:styleId="Secret"><w:rPr><w:vanish/></w:rPr></w:style>',
        "footnotes": f'<w:footnote w:id="1">{paragraph(run("Only for members."))}</w:footnote>',
        "numbering": f'<w:abstractNum w:abstractNumId="0">{levels}</w:abstractNum>'
        '<w:num w:numId="1"><w:abstractNumId w:val="0"/></w:num>',
    }
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, inner in parts.items():
            archive.writestr(f"word/{name}.xml", f"<w:{name} {SPACE}>{inner}</w:{name}>")
    return content.getvalue()


MARK = '<w:r><w:footnoteReference w:id="1"/></w:r>'
HIDING = "<w:vanish/>", "<w:strike/>", "<w:dstrike/>", '<w:rStyle w:val="Secret"/>'
WORD = {
    "nested lists": ([paragraph(run(LEAD), level=0), *(paragraph(run(each), level=1) for each in (A, B))], FORBIDDEN),
    "hidden text": (
        [paragraph(run("It costs "), *(run("80 ", each) for each in HIDING), run("120.", '<w:vanish w:val="0"/>'))],
        ["It costs 120."],
    ),
    "a footnote": (
        [paragraph(run("It costs 50"), MARK, run(" euros. Towels are free."))],
        ["It costs 50 euros (Only for members).", "Towels are free."],
    ),
    "a footnote after its sentence": (
        [paragraph(run("It costs 50 euros."), MARK, run(" Towels are free."))],
        ["It costs 50 euros (Only for members).", "Towels are free."],
    ),
    "merged cells": (
        [
            "<w:tbl>",
            word_row("Plan", "Period", "Fee"),
            word_row("Student", "month", "10", merged='<w:vMerge w:val="restart"/>'),
            word_row("", "year", "95", merged="<w:vMerge/>"),
            "</w:tbl>",
        ],
        ["Plan: Student; Period: month; Fee: 10", "Plan: Student; Period: year; Fee: 95"],
    ),
}


@pytest.mark.parametrize("name", WORD)
def test_word(name):
    blocks, expected = WORD[name]
    assert answers("a.docx", word(*blocks)) == expected


def pdf(*pages):
    """A page is a list of texts, each with its distances from the left and from the bottom, and its size."""
    objects = ["<</Type/Catalog/Pages 2 0 R>>", "", "<</Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>"]
    for texts in pages:
        drawn = "".join(
            f"BT /F {size} Tf {x} {y} Td <{text.encode('cp1252').hex()}> Tj ET\n" for text, x, y, size in texts
        )
        objects.append(f"<</Length {len(drawn)}>>stream\n{drawn}endstream")
        resources = "/MediaBox[0 0 612 792]/Resources<</Font<</F 3 0 R>>>>"
        objects.append(f"<</Type/Page/Parent 2 0 R{resources}/Contents {len(objects)} 0 R>>")
    kids = " ".join(f"{5 + 2 * number} 0 R" for number in range(len(pages)))
    objects[1] = f"<</Type/Pages/Count {len(pages)}/Kids[{kids}]>>"

    body = "".join(f"{number} 0 obj\n{each}\nendobj\n" for number, each in enumerate(objects, 1))
    return f"%PDF-1.4\n{body}trailer<</Root 1 0 R>>\n%%EOF\n".encode()  # PDFium rebuilds the index


def footer(number):
    lines = "Larkfield club", "Revised in August", "All rights reserved", f"Page {number}"
    return [(text, 72, 80 - 12 * row, 11) for row, text in enumerate(lines)]


PDF = {
    "a list across pages": (
        [[(LEAD, 72, 200, 11), (f"• {A}", 90, 186, 11), *footer(1)], [(f"• {B}", 90, 700, 11), *footer(2)]],
        FORBIDDEN,
    ),
    "bullets drawn apart": (
        [[(LEAD, 72, 700, 11), ("•", 72, 686, 11), (A, 90, 686, 11), ("•", 72, 672, 11), (B, 90, 672, 11)]],
        FORBIDDEN,
    ),
    "nested lists": ([[(f"1. {LEAD}", 72, 700, 11), (f"o {A}", 108, 686, 11), (f"o {B}", 108, 672, 11)]], FORBIDDEN),
    "a footnote's mark": (
        [[("A month costs 50", 72, 700, 11), ("1", 156.5, 704, 7), (" euros for all.", 160.5, 700, 11)]],
        ["A month costs 50 euros for all."],
    ),
    "the same item on each page": (
        [[(f"• {B}", 72, 700, 11), (f"Room {n} is next to the kitchen, on the left.", 72, 600, 11)] for n in "AB"],
        [B, "Room A is next to the kitchen, on the left.", "Room B is next to the kitchen, on the left."],
    ),
}


@pytest.mark.parametrize("name", PDF)
def test_pdf(name):
    pages, expected = PDF[name]
    assert answers("a.pdf", pdf(*pages)) == expected
