"""Each noticeable difference in `tests/compatibility/differences.md` has one of the allowed reasons."""

import re

import pytest

from tests.framework.paths import ROOT

_HARM = "(?:privilege escalation|data loss|lost lock|false healthy status|overload)"
_REASON = re.compile(rf"{_HARM}(?:(?:,|,? or) {_HARM})*: \S.*|No known impact\.", re.IGNORECASE)


def has_reason(row: str) -> bool:
    """Return whether a row has four cells, of which the last names and explains a harm, or says that no impact is known."""
    cells = row.split("|")[1:-1]
    return len(cells) == 4 and _REASON.fullmatch(cells[-1].strip()) is not None


def test_each_noticeable_difference_has_a_reason() -> None:
    introduction, first_section, *_ = (ROOT / "tests/compatibility/differences.md").read_text().split("\n## ")
    rows = re.findall(r"(?m)^\|(?!---| Subject \|).*", first_section)
    assert "\n|" not in introduction
    assert rows
    assert [row for row in rows if not has_reason(row)] == []


@pytest.mark.parametrize("reason", ["", "mistakes are found early", "Data loss:", "No data loss: none"])
def test_row_without_an_allowed_reason_is_found(reason: str) -> None:
    assert has_reason("| a | b | c | Data loss: the previous value. |")
    assert not has_reason(f"| a | b | c | {reason} |")
