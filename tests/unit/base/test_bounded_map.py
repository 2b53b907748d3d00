"""The bounded map, compared with a list in the order of use."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.bounded_map import BoundedMap

STEPS = st.lists(
    st.tuples(st.sampled_from(["put"] * 4 + ["get", "touch", "pop", "clear"]), st.sampled_from("abcde"), st.integers(0, 6)),
    min_size=10,
)


@given(st.integers(0, 4), st.integers(0, 15), STEPS)
def test_bounded_map_evicts_only_the_oldest_entries_over_a_limit(
    max_entries: int, max_bytes: int, steps: list[tuple[str, str, int]]
) -> None:
    subject: BoundedMap[str, int] = BoundedMap(max_entries, max_bytes)
    rows: list[tuple[str, int, int]] = []
    for value, (action, key, size) in enumerate(steps):
        found, others = [row for row in rows if row[0] == key], [row for row in rows if row[0] != key]
        stored = found[0][1] if found else None
        if action == "put":
            rows, evicted = [*others, (key, value, size)], []
            while len(rows) > max_entries or sum(row[2] for row in rows) > max_bytes:
                evicted.append(rows.pop(0)[1])
            assert subject.put(key, value, size) == evicted
        elif action == "pop":
            rows = others
            assert subject.pop(key) == stored
        elif action == "clear":
            rows = []
            subject.clear()
        elif action == "touch" and found:
            rows = others + found
            subject.touch(key)
        else:
            assert subject.get(key) == stored
        assert list(subject.items()) == [row[:2] for row in rows]
        assert (len(subject), subject.total_bytes) == (len(rows), sum(row[2] for row in rows))


@pytest.mark.parametrize(("length", "kept"), [(100, 1000), (100_000, 2)])
@pytest.mark.parametrize("is_nested", [False, True])
def test_map_without_a_limit_in_bytes_limits_its_keys(length: int, kept: int, is_nested: bool) -> None:
    subject: BoundedMap[object, None] = BoundedMap(1000)
    for number in range(2 * kept):
        name = f"😀{number}".ljust(length, "a")
        subject.put((1, (name,)) if is_nested else name, None)
    assert len(subject) == kept
