"""Each difference from Consul that a program can notice has a reason that the rule of `docs/reference/compatibility.md` allows."""

import re

import pytest

from .pages import DOCS

_HARM = "(?:rights gained|data lost|lock lost|dead instance healthy|agent overloaded)"
_REASON = re.compile(rf"{_HARM}(?:(?:,|,? or) {_HARM})*: \S.*|No user is known\.", re.IGNORECASE)


def has_reason(row: str) -> bool:
    """Return whether a row has four cells, of which the last names and explains a harm, or says that no user is known."""
    cells = row.split("|")[1:-1]
    return len(cells) == 4 and _REASON.fullmatch(cells[-1].strip()) is not None


def test_each_noticeable_difference_has_a_reason() -> None:
    introduction, first_section, *_ = (DOCS / "reference/compatibility.md").read_text().split("\n## ")
    rows = re.findall(r"(?m)^\|(?!---| subject \|).*", first_section)
    assert "\n|" not in introduction
    assert rows
    assert [row for row in rows if not has_reason(row)] == []


@pytest.mark.parametrize("reason", ["", "mistakes are found early", "Data lost:", "No data lost: none"])
def test_row_without_an_allowed_reason_is_found(reason: str) -> None:
    assert has_reason("| a | b | c | Data lost: the previous value. |")
    assert not has_reason(f"| a | b | c | {reason} |")
