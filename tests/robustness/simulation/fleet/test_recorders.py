"""The comparison of a history with the changes of a key."""

import base64

import pytest

from .workloads.recorders import Row, _Change, _compare, _Item

CONTENTS = ("1", None, "2", None, "3", "4")
"""The time of each change is its position."""


def compare(actions: dict[int, str], gap: tuple[float, float]) -> None:
    """Compare a history that has rows for the changes at the positions in `actions`. None has `AfterGap`."""
    item = _Item("kv", "key", [_Change(content, "", "", at, at, at) for at, content in enumerate(CONTENTS)])
    common: Row = {"Key": "key", "Author": {"AccessorID": ""}, "AfterGap": False}
    rows = [{**common, "Action": each, "Value": base64.b64encode((CONTENTS[at] or "").encode())} for at, each in actions.items()]
    _compare(item, rows, [gap], "")


def test_creation_may_follow_versions_before_the_start() -> None:
    compare({4: "created", 5: "modified"}, (0, 3))


def test_creation_may_follow_versions_in_a_gap() -> None:
    compare({0: "created", 1: "deleted", 4: "created", 5: "modified"}, (2, 3))


def test_versions_before_a_creation_need_a_gap() -> None:
    with pytest.raises(AssertionError, match="is lost"):
        compare({4: "created", 5: "modified"}, (0, 2))


@pytest.mark.parametrize(
    "actions", [{5: "created"}, {4: "modified"}, {0: "created", 4: "created"}, {0: "created", 1: "deleted", 5: "created"}]
)
def test_row_after_an_unknown_content_must_be_marked(actions: dict[int, str]) -> None:
    with pytest.raises(AssertionError, match="would skip"):
        compare(actions, (0, 5))
