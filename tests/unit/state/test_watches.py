"""Watches: which ones fire, when and how often, and what they cost."""

import gc
from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest

from discovery.model import commands as c
from discovery.model.query_results import Topic
from discovery.state.watches import Watch, Watches

from .store_helpers import StoreHarness, check, registration, service


@pytest.fixture
def harness() -> StoreHarness:
    return StoreHarness()


def count_calls(watch: Watch) -> Counter[str]:
    calls: Counter[str] = Counter()
    watch.on_fire(lambda: calls.update(["called"]))
    return calls


@pytest.mark.parametrize(
    ("topic", "firing_keys", "other_keys"),
    [
        (("kv", "a/b"), ["a/b"], ["a", "a/", "a/b/", "a/bc", ""]),
        (("kv", ""), [""], ["a"]),
        (("kv-prefix", "a/"), ["a/", "a/b", "a/b/c"], ["a", "b/a/", "A/"]),
        (("kv-prefix", "é"), ["é", "éa"], ["e"]),
        (("kv-prefix", ""), ["", "a"], []),
    ],
)
def test_key_watch_fires_only_for_matching_keys(
    harness: StoreHarness, topic: Topic, firing_keys: list[str], other_keys: list[str]
) -> None:
    for key in other_keys:
        watch = harness.watch(topic)
        harness.set(key)
        assert not watch.fired, key
    for key in firing_keys:
        watch = harness.watch(topic)
        harness.set(key)
        assert watch.fired, key


def test_watch_fires_once_after_the_whole_block(harness: StoreHarness) -> None:
    seen: list[tuple[int, list[str]]] = []
    watch = harness.watch(("kv-prefix", ""))
    watch.on_fire(lambda: seen.append((harness.store.index, harness.store.kv.keys("", "").value)))
    harness.store.apply([c.KV("set", "a", b"1"), c.KV("set", "b", b"1")])
    harness.set("c")
    assert seen == [(2, ["a", "b"])]


def test_watch_on_several_topics_fires_once(harness: StoreHarness) -> None:
    watch = harness.watch(("kv", "a"), ("kv", "b"), ("nodes",))
    calls = count_calls(watch)
    harness.set("b")
    harness.set("a")
    harness.register()
    assert watch.fired
    assert calls == {"called": 1}


def test_callback_on_a_fired_watch_runs_at_once(harness: StoreHarness) -> None:
    watch = harness.watch(("kv", "a"))
    harness.set("a")
    assert count_calls(watch) == {"called": 1}


def test_cancelled_watch_runs_no_callback_but_still_fires(harness: StoreHarness) -> None:
    watch = harness.watch(("kv", "a"), ("kv", "b"))
    calls = count_calls(watch)
    watch.cancel()
    watch.cancel()
    harness.set("a")
    assert calls == {}
    assert watch.fired


def test_cancelled_watch_accepts_new_callbacks(harness: StoreHarness) -> None:
    watch = harness.watch(("kv", "a"))
    count_calls(watch)
    watch.cancel()
    calls = count_calls(watch)
    harness.set("a")
    assert calls == {"called": 1}


def test_watch_with_a_callback_is_not_garbage_collected(harness: StoreHarness) -> None:
    calls = count_calls(harness.watch(("kv", "a")))
    gc.collect()
    harness.set("a")
    assert calls == {"called": 1}


def test_callback_may_create_a_new_watch(harness: StoreHarness) -> None:
    calls: list[int] = []

    def watch_again() -> None:
        calls.append(harness.store.index)
        if len(calls) < 3:
            harness.watch(("kv", "a")).on_fire(watch_again)

    harness.watch(("kv", "a")).on_fire(watch_again)
    for value in (b"1", b"2", b"3", b"4"):
        harness.set("a", value)
    assert calls == [1, 2, 3]


def test_dropped_and_fired_watches_are_removed(harness: StoreHarness) -> None:
    watches = [
        harness.watch(("kv", f"k{number}"), ("kv-prefix", f"p{number}"), ("service", f"s{number}")) for number in range(50)
    ]
    assert harness.store.watches.topic_count == 150
    harness.set("k1")
    assert harness.store.watches.topic_count == 149
    del watches
    assert harness.store.watches.topic_count == 0
    harness.set("p7")


def test_fired_watch_is_removed_from_its_other_topics(harness: StoreHarness) -> None:
    """Check that repeated watches on a busy and a quiet topic do not accumulate at the quiet one."""
    quiet_watch = harness.watch(("nodes",))
    for value in range(5):
        harness.watch(("kv", "busy"), ("nodes",)).on_fire(lambda: None)
        harness.set("busy", str(value).encode())
    assert [len(signal.watches) for signal in quiet_watch._signals] == [0]
    assert not quiet_watch.fired


def test_restore_fires_all_watches(harness: StoreHarness) -> None:
    harness.set("a")
    snapshot = list(harness.store.capture().chunks())
    watches = [harness.watch(topic) for topic in (("kv", "x"), ("kv-prefix", "y"), ("nodes",), ("service", "z"))]
    harness.store.restore(snapshot)
    assert all(watch.fired for watch in watches)
    assert harness.store.watches.topic_count == 0


def test_failed_command_fires_no_watch(harness: StoreHarness) -> None:
    watches = {name: harness.watch((sort, name)) for sort, name in (("node", "n1"), ("node", "n2"), ("kv", "a"))}
    harness.store.apply([registration("n1", checks=[check("")]), registration("n2"), c.KV("zap", "a"), c.KV("lock", "a")])
    assert {name for name, watch in watches.items() if watch.fired} == {"n2"}


def test_only_watches_on_changed_topics_fire(harness: StoreHarness) -> None:
    harness.register(service=service("web"))
    fired: Counter[str] = Counter()
    for number in range(1000):
        harness.watch(*harness.store.catalog_reads.check_service_nodes("web").topics).on_fire(lambda: fired.update(["web"]))
        topics: list[Topic] = [
            ("kv", f"k/{number}"),
            ("kv-prefix", f"p/{number}/"),
            ("service", f"s{number}"),
            ("node", f"m{number}"),
        ]
        for topic in topics:
            harness.watch(topic).on_fire(partial(fired.update, [topic[0]]))
    for number in range(100):
        harness.set(f"unrelated/{number}")
        harness.register("other", f"10.0.0.{number}", service=service("unrelated", port=number))
    assert fired == {}
    harness.register(checks=[check("c")])
    assert fired == {"web": 1000}
    harness.set("p/7/x")
    harness.set("k/8")
    assert fired == {"web": 1000, "kv-prefix": 1, "kv": 1}


@pytest.mark.parametrize("count", [10, 5000])
def test_prefix_watches_fire_for_few_and_many_keys(count: int) -> None:
    """Use both algorithms: few keys are cut into prefixes, many keys are searched for each prefix."""
    watches = Watches()
    topics: list[Topic] = [
        ("kv", "d/3"),
        ("kv-prefix", "d/"),
        ("kv-prefix", ""),
        ("kv-prefix", "d/7"),
        ("kv-prefix", "d/9x"),
        ("kv", "e"),
    ]
    watches_by_topic = {topic: watches.watch([topic]) for topic in topics}
    for _ in watches.fire([], [f"d/{number}" for number in range(count)]):
        pass
    assert {topic for topic, watch in watches_by_topic.items() if watch.fired} == set(topics[:4])


class CountingTopics(list[Topic]):
    """Topics that count how often they are iterated."""

    iterations = 0

    def __iter__(self) -> Iterator[Topic]:
        CountingTopics.iterations += 1
        return super().__iter__()


def test_changes_are_not_iterated_without_watches() -> None:
    watches = Watches()
    for _ in watches.fire(CountingTopics([("nodes",)] * 10), []):
        pass
    assert CountingTopics.iterations == 0
