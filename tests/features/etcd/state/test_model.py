"""Random operations give the results of the model, also on a server that starts from snapshots."""

from collections.abc import Iterator
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.features.etcd.state import history, key_index, keyspace, ranges
from discovery.features.etcd.state import operations as o
from discovery.model import commands as c
from tests.framework.plugins.tiers import split_examples

from .helpers import RandomOperations, Store, count_keys, etcd_of, finish
from .model import Model, encode


@pytest.fixture(scope="module", autouse=True)
def small_parts() -> Iterator[None]:
    """Let a few keys fill several runs, chunks and steps."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("_RUN_SIZE", "_RUNS_PER_STEP", "_VERSIONS_PER_STEP"):
            patch.setattr(key_index, name, 2)
        patch.setattr(history, "_CHUNK_SIZE", 4)
        patch.setattr(ranges, "_SORT_BATCH", 3)
        patch.setattr(keyspace, "_FIRST_CLEANUP_STEPS", 1)
        yield


def check_history(store: Store, model: Model) -> None:
    etcd, first = etcd_of(store), max(model.compacted, 1)
    events = [encode(event) for event in model.events if event.mod_revision >= first]
    assert [pair.encoded for pair in etcd.changes_from(first)] == events
    kept = [encode(pair) for pair in model.at(first).values() if pair.mod_revision < first]
    assert sorted(pair.encoded for pair in etcd.keyspace.history.between(0, etcd.revision)) == sorted(kept + events)
    assert count_keys(store) == len(model.at(etcd.revision))
    for pair in etcd.changes_from(first + 1):
        found, expected = etcd.previous(pair), None if pair.version == 1 else model.at(pair.mod_revision - 1).get(pair.key)
        assert (found and found.encoded) == (expected and encode(expected))


@split_examples(short=25, long=100)
@given(st.randoms(use_true_random=True), st.lists(st.integers(1, 40), min_size=4, max_size=10))
def test_store_equals_model(random: Random, rounds: list[int]) -> None:
    leader, follower, model = Store(), Store(), Model()
    for length in rounds:
        leader.apply([c.KV("set", "a", b"of Consul")])
        captured, saved = leader.capture(), leader.save()
        follower.restore([saved])
        for _ in range(length):
            revision = max(model.states)
            operation = RandomOperations(random, list(range(max(1, revision - 10), revision + 2))).any()
            assert leader.write(operation) == follower.write(operation) == model.apply(operation), operation
        check_history(leader, model)
        check_history(follower, model)
        assert (leader.save(), etcd_of(leader).size) == (follower.save(), etcd_of(follower).size)
        assert b"".join(captured.chunks()) == saved


@split_examples(short=25, long=100)
@given(st.randoms(use_true_random=True), st.integers(1, 4))
def test_paused_read_sees_one_revision(random: Random, pause_at: int) -> None:
    store, model = Store(), Model()
    steps = None
    for number in range(100):
        revision = max(model.states)
        operation = RandomOperations(random, [revision + 1, max(1, revision - 15)]).any()
        assert store.write(operation) == model.apply(operation)
        if number == 70:
            steps = etcd_of(store).read(o.Txn([], [o.Range(b"\0", b"\0")] * 2))
            for _ in range(pause_at):
                next(steps)
    result = finish(steps)
    expected = [encode(pair) for _, pair in sorted(model.states[result.revision].items())]
    assert result.responses == [o.RangeResult(result.revision, expected, len(expected))] * 2
