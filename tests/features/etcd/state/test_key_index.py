"""The index of keys does not lengthen a full garbage collection, during which a leader sends no heartbeats."""

import gc

from discovery.features.etcd.state.key_index import KeyIndex
from discovery.features.etcd.state.pairs import make_pair

KEYS = 10_000


def count_visited_references(root: object) -> int:
    """Return how many references the collector reads in the tracked objects that `root` reaches through tracked ones."""
    references = [each for each in gc.get_referents(root) if not isinstance(each, type)]
    return len(references) + sum(count_visited_references(each) for each in references if gc.is_tracked(each))


def test_collector_does_not_visit_keys_or_versions() -> None:
    index = KeyIndex()
    for revision in range(1, 3 * KEYS + 1):
        index.add(make_pair(b"%d" % (revision % KEYS), 1, revision, 1 + revision // KEYS, b"value", 0))
    assert count_visited_references(index) < KEYS / 10
