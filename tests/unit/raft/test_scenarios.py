"""Every requirement in `scenarios.md` has a test that names it, or an entry in its last section."""

import re
from pathlib import Path

from tests.framework.paths import ROOT

LISTED = re.compile(r"^(\d+)\. ", re.MULTILINE)
COVERED = re.compile(r"@covers\(([\d, ]+)\)")
TABLE_ROW = re.compile(r"^\| ([\d, –-]+) \|", re.MULTILINE)


def numbers(text: str) -> set[int]:
    found: set[int] = set()
    for part in text.split(","):
        first, _, last = part.strip().replace("–", "-").partition("-")
        found |= set(range(int(first), int(last or first) + 1))
    return found


def listed() -> list[int]:
    return [int(number) for number in LISTED.findall((Path(__file__).parent / "scenarios.md").read_text())]


def covered() -> set[int]:
    sources = [path.read_text() for path in (ROOT / "tests").rglob("test_*.py")]
    return {number for source in sources for match in COVERED.findall(source) for number in numbers(match)}


def listed_elsewhere() -> set[int]:
    page = (ROOT / "tests/unit/raft/scenarios.md").read_text()
    section = page.partition("## Raft requirements tested elsewhere")[2].partition("\n## ")[0]
    return {number for match in TABLE_ROW.findall(section) for number in numbers(match)}


def test_requirements_are_numbered_without_gaps() -> None:
    assert listed() == list(range(1, len(listed()) + 1))


def test_every_requirement_is_tested_or_documented() -> None:
    assert set(listed()) - covered() - listed_elsewhere() == set()


def test_references_name_existing_requirements_once() -> None:
    assert covered() | listed_elsewhere() <= set(listed())
    assert covered() & listed_elsewhere() == set()
