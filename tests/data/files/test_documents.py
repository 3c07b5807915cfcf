"""PDF, Word and HTML files give their text and headings, and folders say what they leave out."""

import io
import zipfile

import pytest
from matplotlib import rc_context
from matplotlib.backends.backend_pdf import PdfPages
from matplotlib.figure import Figure

from tsugi_kpool import FinetuneConfig
from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.dataset import Examples

FIRST = "The hall opens at nine in the morning, and it closes at five in the afternoon on all weekdays."
SECOND = "Members pay 38 euros in each month, and they may bring their children and three other guests."
MARKDOWN = f"# Handbook\n\n## Hours\n\n{FIRST}\n\n## Fees\n\n{SECOND}"


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def write(tmp_path):
    def run(name, content):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return name

    return run


def read(source):
    report = Report()
    texts = [example["text"] for _, example in read_examples(source, report)]
    return "\n\n".join(texts), "\n".join(report.pop_remarks())


def pdf(*pages):
    """A page is a list of lines, each with its distance from the top and its size, or None for a picture."""
    content = io.BytesIO()
    with rc_context({"pdf.fonttype": 42}), PdfPages(content) as document:
        for lines in pages:
            figure = Figure((8, 10))
            if lines is None:
                figure.figimage([[0, 1], [1, 0]])
            for text, top, size in lines or ():
                figure.text(0.1, 1 - top / 720, text, size=size)
            document.savefig(figure)
    return content.getvalue()


def page(number, *lines):
    return [(f"Larkfield, edition 3, page {number}", 30, 8), *lines, (f"- {number} -", 700, 10)]


def wrapped(text, top):
    cut = text.index(" ", 50)
    return [(text[:cut], top, 10), (text[cut + 1 :], top + 12, 10)]


PDF = pdf(
    page(1, ("Handbook", 80, 20), ("Hours", 120, 14), *wrapped(FIRST, 140), ("Fees", 180, 14), wrapped(SECOND, 200)[0]),
    page(2, wrapped(SECOND, 68)[1]),
)


def word(body=None):
    def paragraph(text, style=""):
        properties = f'<w:pPr><w:pStyle w:val="{style}"/></w:pPr>' * bool(style)
        return f"<w:p>{properties}<w:r><w:t>{text[:3]}</w:t></w:r><w:r><w:t>{text[3:]}</w:t></w:r></w:p>"

    blocks = [("Handbook", "Titel"), ("Hours", "Kopf"), (FIRST,), ("Fees", "Kopf"), (SECOND,)]
    body = body or "".join(paragraph(*block) for block in blocks)
    styles = "".join(
        f'<w:style w:type="paragraph" w:styleId="{key}"><w:name w:val="{name}"/></w:style>'
        for key, name in (("Titel", "Title"), ("Kopf", "heading 1"))
    )
    space = 'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("word/document.xml", f"<w:document {space}><w:body>{body}</w:body></w:document>")
        archive.writestr("word/styles.xml", f"<w:styles {space}>{styles}</w:styles>")
        archive.writestr("word/header1.xml", f"<w:hdr {space}>{paragraph('Running header')}</w:hdr>")
    return content.getvalue()


HTML = f"""<!doctype html><html><head><title>Handbook</title><style>p {{}}</style></head><body>
<nav><a href=/>Home</a> and more</nav><ul><li><a href=a>About</a><li><a href=b>Blog</a></ul><!-- a comment -->
<h2>Hours<a class=headerlink href=#>¶</a></h2><p>{FIRST.replace("nine", "<a href=x><em>nine</em></a>")}
<h2>Fees</h2><div>{SECOND.replace(" ", "   ", 1)}<script>track()</script></div>
<footer>© Larkfield</footer></body></html>"""


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.pdf", PDF), ("a.docx", word()), ("a.html", HTML), ("A.PDF", PDF), ("download", PDF), ("a.doc", word())],
    ids=lambda value: value if len(value) < 10 else "",
)
def test_headings_and_text_survive_and_nothing_else(write, name, content):
    assert read(write(name, content)) == (MARKDOWN, "")


def test_lists_tables_and_code_of_a_page(write):
    content = "<p><b>Keys</b></p><ol><li><p>one</p><li>two</ol><table><tr><th>a</th><td>b</table><pre>x<br>  y</pre>"
    assert read(write("a.htm", content))[0] == "###### Keys\n\n- one\n- two\n\n| a | b |\n\n```\nx\n  y\n```"


def test_a_page_in_its_declared_encoding_and_with_thousands_of_open_tags(write):
    content = '<meta charset="windows-1251">' + "<p>да" * 3000
    assert read(write("a.html", content.encode("cp1251")))[0].split() == ["да"] * 3000


def test_lines_that_differ_in_a_number_are_not_taken_for_headers(write):
    pages = [
        page(n, (f"Chapter {n}", 80, 16), (f"The room has {n} windows and a door to the yard.", 110, 10))
        for n in (1, 2)
    ]
    expected = [f"# Chapter {n}\n\nThe room has {n} windows and a door to the yard." for n in (1, 2)]
    assert read(write("a.pdf", pdf(*pages)))[0] == "\n\n".join(expected)


def test_small_print_that_recurs_on_most_pages_is_dropped(write):
    texts = FIRST, SECOND, FIRST.upper()
    stamps = [[(f"Printed as form {n} of the register, without a guarantee", 400, 6)] for n in (1, 2, 3)]
    pages = [[*wrapped(text, 100), *stamp, *wrapped(text[::-1], 600)] for text, stamp in zip(texts, stamps)]
    found = read(write("a.pdf", pdf(*pages)))[0]
    assert "Printed" not in found and all(text in found for text in texts)


ENCRYPTION = b"/Encrypt <</Filter/Standard/V 1/R 2/P -4/O(%s)/U(%s)>> /ID [(a)(a)] /Size" % (b"o" * 32, b"u" * 32)
REFUSED = {
    "scan.pdf": (pdf(None, None, wrapped(FIRST, 100)), "looks like a scan: it has only pictures on 2 of 3 pages"),
    "blank.pdf": (pdf([]), "it has no text"),
    "secret.pdf": (PDF.replace(b"/Size", ENCRYPTION), "is encrypted"),
    "cut.pdf": (PDF[:300], "is damaged"),
    "empty.pdf": (b"", "is damaged"),
    "cut.docx": (word()[:300], "is damaged"),
    "invalid.docx": (word("<w:p>"), "is damaged"),
    "secret.docx": (b"\xd0\xcf\x11\xe0" + bytes(100), "encrypted Excel or Word file"),
    "huge.docx": (word(" " * 31_000_000), "unpacks to 31 MB"),
    "huge.html": (b" " * 21_000_000, "has 21 MB"),
    "app.html": ("<script>render()</script>", "has no text"),
    "messages.html": ('<div class="message default clearfix">Hi</div>', "from Telegram in HTML. Export it as JSON"),
    "tool.py": ("import os\n", "source code is not supported"),
    "inbox.mbox": ("From a\n", "mail is not supported"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_file_that_cannot_be_read_is_refused(write, name):
    content, message = REFUSED[name]
    with pytest.raises(DataError, match=f"^{name}.*{message}"):
        read(write(name, content))


def test_a_scanned_page_is_reported(write):
    text, remarks = read(write("a.pdf", pdf(wrapped(FIRST, 100), None)))
    assert text == FIRST and remarks == "ignored 1 page: a picture without text (a.pdf, page 2)"


def examples_of(folder, **options):
    return Examples(folder, "train", FinetuneConfig("model", folder, **options), Console(False))


def test_a_folder_of_documents_is_read_whole_but_an_earlier_run_keeps_its_rows(write):
    for name, content in {"a.pdf": PDF, "b.docx": word(), "c.html": HTML, "d.md": MARKDOWN, "e.pdf": pdf(None)}.items():
        write(f"office/{name}", content)
    for number in range(9):
        write(f"office/c_files/{number}.js", "track()")

    assert examples_of("office", run_format=5).count == 1

    write("office/budget.csv", "month,amount\nMay,3\n")
    text, remarks = read("office")
    assert text == "\n\n".join([MARKDOWN] * 4)
    assert "e.pdf looks like a scan" in remarks and "budget.csv" in remarks


def test_a_folder_of_which_most_would_be_left_out_is_refused(write):
    for name in ("a.py", "b.py", "c.eml", "CHANGES.rst", "README.md"):
        write(f"project/{name}", "Some words.\n")
    write("project/scan.pdf", pdf(None))

    with pytest.raises(DataError) as caught:
        read("project")
    assert "has 1 .rst to train, but would leave out 2 .py, 1 .eml, 1 .pdf" in str(caught.value)
    assert all(part in str(caught.value) for part in ("source code is not", "mail is not", "scan", "--run-format 5"))
    assert examples_of("project", run_format=5).count == 1


def test_the_documents_beside_a_table_are_only_read_for_answers(write):
    write("set/train.csv", "question,answer\nWho?,Ada.\n")
    for name, content in {"paper.pdf": PDF, "a.py": "x", "b.py": "y"}.items():
        write(f"set/{name}", content)

    assert examples_of("set").count == 1
    assert {answer for _, answer in examples_of("set", goal="answer").exchanges()} == {FIRST, SECOND, "Ada."}
