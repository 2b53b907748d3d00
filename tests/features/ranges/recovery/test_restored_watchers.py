"""Blocking queries of ranged keys that arrive after a restore, with an index from before it."""

from itertools import product
from pathlib import Path

import pytest

from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster, run_ranges
from tests.framework.waiting import until

pytestmark = pytest.mark.usefixtures("both_back_ends")


@pytest.mark.parametrize(
    ("changed", "is_range_saved"),
    [
        pytest.param("main", True, id="main, saved with range"),
        pytest.param("a/key", False, id="a/key, saved without range"),
        pytest.param("a/key", True, id="a/key, saved with range", marks=pytest.mark.long),
        pytest.param("main", False, id="main, saved without range", marks=pytest.mark.long),
    ],
)
def test_watcher_that_missed_a_restore_gets_the_restored_keys(tmp_path: Path, changed: str, is_range_saved: bool) -> None:
    with run_ranges(RangeCluster(tmp_path)) as cluster:
        if is_range_saved:
            cluster.create("a/")
        leader = cluster.leader()
        assert all(leader.put(key, b"saved") for key in ("a/key", "main"))
        archive = leader.exchange("GET", "/v1/snapshot")[2]
        paths = ("/v1/kv/?recurse", "/v1/kv/?keys", f"/v1/kv/{changed}?recurse", f"/v1/kv/{changed}?")
        saved = {path: leader.http("GET", path) for path in paths}
        if not is_range_saved:
            cluster.create("a/")
        # The counter of this group gets ahead of the other one.
        assert all(leader.put(changed, b"%d" % number) for number in range(50))
        index = leader.http("GET", f"/v1/kv/{changed}")[0]["ModifyIndex"]
        leader.http("PUT", "/v1/snapshot", archive, timeout=SETTLE_SECONDS)
        until(
            lambda: all(each.http("GET", f"{path}&stale") == saved[path] for each, path in product(cluster.servers, paths)),
            "the restore",
            SETTLE_SECONDS,
        )
        for server, path, mode in product(cluster.servers, paths, ("", "&stale", "&consistent")):
            assert server.http("GET", f"{path}{mode}&index={index}&wait=10m") == saved[path], path + mode
