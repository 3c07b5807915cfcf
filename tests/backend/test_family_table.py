"""The manual says of each family what its model does."""

import pytest

from support.family_table import FAMILIES, PAGE, row_of

pytestmark = [pytest.mark.long("builds many architectures"), pytest.mark.filterwarnings("ignore")]


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", FAMILIES)
def test_row_of_the_manual(name):
    assert row_of(name) in PAGE.read_text("utf-8"), "run PYTHONPATH=python:tests python -m support.family_table"
