"""Comparison of `OrderedMap` to a plain dict, with very short runs so that they are often split and removed."""

from collections.abc import Iterator

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from discovery.base.identifiers import prefix_end
from discovery.state.containers import ordered_map
from discovery.state.containers.ordered_map import OrderedMap, View

names = st.text("ab\0\U0010ffff", max_size=4)


@pytest.fixture(autouse=True)
def short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordered_map, "_RUN_SIZE", 3)


class OrderedMapModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.rows: OrderedMap[int] = OrderedMap()
        self.model: dict[str, int] = {}
        self.views: list[tuple[View[int], list[tuple[str, int]], Iterator[tuple[str, int]], list[tuple[str, int]]]] = []

    @initialize(names=st.sets(names))
    def load(self, names: set[str]) -> None:
        self.model = {name: number for number, name in enumerate(sorted(names))}
        self.rows.load(self.model.items())

    @rule(name=names, row=st.integers())
    def put(self, name: str, row: int) -> None:
        self.rows.put(name, row)
        self.model[name] = row

    @rule(data=st.data())
    def remove(self, data: st.DataObject) -> None:
        if self.model:
            name = data.draw(st.sampled_from(sorted(self.model)))
            self.rows.remove(name)
            del self.model[name]

    @rule(prefix=names)
    def remove_under(self, prefix: str) -> None:
        expected = [(name, self.model[name]) for name in sorted(self.model) if name.startswith(prefix)]
        removed = [row for rows in iter(lambda: self.rows.remove_some_under(prefix), []) for row in rows]
        assert removed == [row for _, row in expected]
        for name, _ in expected:
            del self.model[name]

    @rule(prefix=names)
    def read(self, prefix: str) -> None:
        expected = sorted(name for name in self.model if name.startswith(prefix))
        assert list(self.rows.keys_under(prefix)) == expected
        assert self.rows.rows_under(prefix) == [self.model[name] for name in expected]
        assert self.rows.first_key_from(prefix) == min((name for name in self.model if name >= prefix), default=None)

    @rule(prefix=names | st.just(""))
    def create_view(self, prefix: str) -> None:
        view = self.rows.view(prefix)
        expected = sorted(item for item in self.model.items() if item[0].startswith(prefix))
        self.views.append((view, expected, view.items(), []))

    @rule(data=st.data(), start=names)
    def find_a_key_in_a_view(self, data: st.DataObject, start: str) -> None:
        if self.views:
            view, expected, _, _ = data.draw(st.sampled_from(self.views))
            following = sorted(key for key, _ in expected if key >= start)
            found = view.some_keys_from(start)
            assert list(found) == following[: len(found) or 1]

    @rule(data=st.data())
    def continue_reading_a_view(self, data: st.DataObject) -> None:
        if self.views:
            _, expected, items, read = data.draw(st.sampled_from(self.views))
            read += [item for item in [next(items, None)] if item is not None]
            assert read == expected[: len(read)]

    @rule(data=st.data())
    def drop_view(self, data: st.DataObject) -> None:
        if self.views:
            self.views.pop(data.draw(st.integers(0, len(self.views) - 1)))

    @invariant()
    def map_equals_the_model(self) -> None:
        assert list(self.rows) == sorted(self.model)
        assert self.rows.rows == self.model
        assert len(self.rows) == len(self.model)

    @invariant()
    def views_do_not_change(self) -> None:
        for view, expected, _, _ in self.views:
            assert list(view.items()) == expected
            assert list(view.rows()) == [row for _, row in expected]
            assert [row for chunk in view.chunks() for row in chunk] == [row for _, row in expected]
            assert [key for chunk in view.key_chunks() for key in chunk] == [key for key, _ in expected]
            assert all(len(chunk) <= 6 for chunk in view.chunks())
            assert len(view) == len(expected)


TestOrderedMap = OrderedMapModel.TestCase
TestOrderedMap.settings = settings(stateful_step_count=40, deadline=None)


def test_load_refuses_keys_that_are_not_ascending() -> None:
    rows: OrderedMap[int] = OrderedMap()
    rows.load([("a", 1), ("b", 2)])
    for name in ("b", "a", ""):
        with pytest.raises(ValueError, match="keys are not in ascending order"):
            rows.load([(name, 3)])


def test_dropped_view_is_removed_from_the_map() -> None:
    rows: OrderedMap[int] = OrderedMap()
    rows.put("a", 1)
    view = rows.view()
    rows.put("a", 2)
    assert view.saved == {"a": 1}
    del view
    rows.put("a", 3)
    assert rows._views == []


@pytest.mark.parametrize(
    ("prefix", "after"), [("a", "b"), ("a\U0010ffff", "b"), ("\U0010ffff", None), ("", None), ("a\ud7ff", "a\ud800")]
)
def test_prefix_end_is_the_smallest_greater_text(prefix: str, after: str | None) -> None:
    assert prefix_end(prefix) == after
