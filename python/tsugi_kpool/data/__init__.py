"""Read, check and tokenize fine-tuning data. Files are streamed, and nothing here imports torch."""

from .examples import read_examples
from .rows.layouts import Example
from .rows.report import DataError, Report

__all__ = ["DataError", "Example", "Report", "read_examples"]
