"""Spans, key groups and ownership, compared with plain sets of keys."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.features.ranges.schema.spans import Ownership, Span, is_within_key_group, key_group, span_of

LETTERS = "\0/0a\U0010ffff"
KEYS = ["".join(letters) for length in range(4) for letters in product(LETTERS, repeat=length)]
texts = st.text(LETTERS, max_size=2)
spans = st.lists(texts, min_size=2, max_size=2, unique=True).map(lambda ends: Span(*sorted(ends)))


@given(st.booleans(), st.lists(st.tuples(st.booleans(), spans), max_size=5), texts, spans)
def test_ownership_agrees_with_a_set_of_keys(is_main: bool, changes: list[tuple[bool, Span]], prefix: str, span: Span) -> None:
    ownership, owned = Ownership(is_main), set(KEYS if is_main else ())
    for is_added, changed in changes:
        keys = {key for key in KEYS if key in changed}
        ownership, owned = (ownership.add(changed), owned | keys) if is_added else (ownership.remove(changed), owned - keys)

    tree, within = {key for key in KEYS if key.startswith(prefix)}, {key for key in KEYS if key in span}
    assert set(filter(ownership.owns, KEYS)) == owned
    assert set(filter(ownership.under(prefix).owns, tree)) == owned & tree
    assert ownership.owns_tree(prefix) == (tree <= owned)
    assert (ownership.owns_span(span), ownership.is_outside(span)) == (within <= owned, not within & owned)


def test_span_of_a_prefix_has_exactly_its_keys() -> None:
    assert [key for key in KEYS if key in span_of("a/")] == [key for key in KEYS if key.startswith("a/")]


@pytest.mark.parametrize(
    ("depth", "key", "group", "is_within"),
    [
        (0, "t/a/b", "t/", True),
        (0, "t/", "t/", True),
        (1, "t/a/b/c", "t/a/", True),
        (1, "t/a/", "t/a/", True),
        (1, "t/a", "t/a", False),
        (1, "t//x", "t//", True),
        (2, "t/a/b", "t/a/b", False),
    ],
)
def test_key_group_has_the_next_segments(depth: int, key: str, group: str, is_within: bool) -> None:
    assert (key_group("t/", depth, key), is_within_key_group("t/", depth, key)) == (group, is_within)
