"""`LargeDict` equals a plain dict, but never moves many entries at once."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.state.containers.large_dict import LargeDict


@given(st.dictionaries(st.text(max_size=3), st.integers()), st.sets(st.text(max_size=3)))
def test_large_dict_equals_a_plain_dict(model: dict[str, int], names: set[str]) -> None:
    rows: LargeDict[str, int] = LargeDict()
    rows.update(model)
    for name in names & model.keys():
        assert rows.pop(name) == model.pop(name)
    assert rows == model
    assert len(rows) == len(model)
    assert rows.get_all(names) == [rows.get(name) for name in names] == [model.get(name) for name in names]
    assert [name in rows for name in names] == [name in model for name in names]


def test_entries_are_distributed_over_the_parts() -> None:
    rows: LargeDict[str, int] = LargeDict()
    for number in range(16_000):
        rows[f"key/{number}"] = number
    assert max(map(len, rows.parts)) < 2000
