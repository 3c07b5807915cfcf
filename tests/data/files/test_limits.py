"""An oversized row is refused in every format, without reading it into memory."""

from __future__ import annotations

import gzip
import lzma
import subprocess
import sys
import zipfile

import openpyxl
import pytest

from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.rows.report import MAX_ROW

STARTS = {"csv": b"question,answer\nWhy?,", "jsonl": b'{"text": "', "txt": b"", "tsv": b"question\tanswer\n\xe9\t"}
WORDS = b"word " * 2**20


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "txt"])
def test_row_just_above_the_limit(tmp_path, suffix):
    (file := tmp_path / f"a.{suffix}").write_bytes(STARTS[suffix] + b"w" * (MAX_ROW + 1) + b'"}' * (suffix == "jsonl"))
    with pytest.raises(DataError, match=r"line \d: a row has more than 16,777,216 characters"):
        list(read_examples(file, Report()))


def refusal(file):
    """Read the file in a process with 1.5 GB of address space."""
    limit = "import resource, sys; resource.setrlimit(resource.RLIMIT_AS, (3 * 2**29,) * 2)"
    program = f"{limit}; from tsugi_kpool.__main__ import main; sys.exit(main())"
    done = subprocess.run(
        [sys.executable, "-c", program, "train", file, "--dry-run", "--json"], capture_output=True, text=True
    )
    assert done.returncode == 1
    return done.stderr


@pytest.mark.long("reads large files")
@pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS")
@pytest.mark.parametrize(("suffix", "module"), [("csv", gzip), ("jsonl", lzma), ("txt", gzip), ("tsv", gzip)])
def test_file_that_unpacks_to_a_line_of_10_gb(tmp_path, suffix, module):
    (file := tmp_path / f"a.{suffix}").write_bytes(module.compress(STARTS[suffix]) + module.compress(WORDS) * 2000)
    assert "a row has more than" in refusal(file)


@pytest.mark.long("reads large files")
@pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS")
def test_huge_cell_in_a_workbook_or_parquet_file(tmp_path):
    openpyxl.Workbook().save(tmp_path / "a.xlsx")
    with zipfile.ZipFile(tmp_path / "a.xlsx", "a", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("xl/sharedStrings.xml", b"<sst><si><t>" + WORDS * 14)
    assert "a row has more than" in refusal(tmp_path / "a.xlsx")
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"text": [(WORDS * 14).decode()]}), tmp_path / "a.parquet")
    assert "a row has more than" in refusal(tmp_path / "a.parquet")
