"""A replica whose log is corrupt while its server is stopped."""

from pathlib import Path

import pytest

from tests.framework.features.ranges import (
    SETTLE_SECONDS,
    RangeCluster,
    kill_with_range_processes,
    list_replica_directories,
    run_ranges,
)
from tests.framework.waiting import until
from tests.unit.storage.rig import flip_in

pytestmark = pytest.mark.usefixtures("both_back_ends")
VALUE = b"<value>" * 20


def test_corrupt_replica_is_replaced_and_its_files_are_kept(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path), "r/") as cluster:
        victim = cluster.find_range_leader("r/")
        assert victim.put("r/key", VALUE)
        (directory,) = list_replica_directories(victim)
        until(lambda: any(VALUE in path.read_bytes() for path in directory.glob("raft.db*")), "the entry")
        kill_with_range_processes(victim)
        flip_in(directory, VALUE)
        corrupt = (directory / "raft.db-wal").read_bytes()
        victim.start().ready()
        until(lambda: not directory.exists(), "the removal of the replica", SETTLE_SECONDS)
        assert [path.read_bytes() for path in victim.data_dir.glob("ranges/damaged-range-*/raft.db-wal")] == [corrupt]
        cluster.wait_until_healthy("r/")
        assert victim.get("r/key") == VALUE
        assert not list(victim.data_dir.glob("raft/damaged-*"))
