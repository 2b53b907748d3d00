"""The number of generated examples in each tier."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.framework.plugins.tiers import split_examples


@pytest.mark.parametrize("examples", [3, 7])
def test_each_tier_generates_its_number_of_examples(examples: int, tmp_path: Path) -> None:
    directories = []

    @split_examples(short=3, long=7)
    @given(st.integers())
    def check(directory: Path, number: int) -> None:
        directories.append(directory)

    check(examples=examples, directory=tmp_path)
    assert directories == [tmp_path] * examples
