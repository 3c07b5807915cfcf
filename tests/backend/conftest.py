"""Fixtures for the backend tests."""

import pytest

from tsugi_kpool.backend.core import calls


@pytest.fixture(autouse=True)
def fresh_warnings():
    """Reset the set of fallback reasons, which warn only once per process."""
    calls.warned.clear()
