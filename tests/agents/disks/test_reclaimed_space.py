"""Agent processes on small file systems, with default settings: a deletion ends the rejection, and the space returns."""

import contextlib
import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

from tests.compatibility.upgrade.releases import CURRENT, build_release
from tests.framework.agents import Agent
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.waiting import until
from tests.release import PREVIOUS_COMMIT
from tests.unit.storage.rig import small_disk

pytestmark = [pytest.mark.long, pytest.mark.processes("disks")]

MIB = 1 << 20
VALUE = bytes(400_000)


@contextlib.contextmanager
def use_small_disks(servers: Sequence[Agent], size: str) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for server in servers:
            server.data_dir = stack.enter_context(small_disk(server.data_dir, size)) / "data"
            stack.callback(server.kill)
        yield


def write_until_refused(agent: Agent, prefix: str) -> None:
    number = 0
    while (reply := agent.status_of("PUT", f"/v1/kv/{prefix}{number}", VALUE))[0] == 200:
        number += 1
    assert b"only deletions are accepted" in reply[2]


def has_space(server: Agent) -> bool:
    return shutil.disk_usage(server.data_dir).used < 8 * MIB


def wait_for_space(servers: Sequence[Agent], key: str) -> None:
    for server in servers:
        until(partial(has_space, server), f"the space of {server.name} to return")
    until(lambda: servers[0].put(key, VALUE), "writes to be accepted")


@pytest.mark.parametrize("size", ["400m", "2g"])
def test_deletion_ends_the_refusal_of_one_server(tmp_path: Path, size: str) -> None:
    server = Agent(tmp_path, "n1", "-server", "-bootstrap")
    with use_small_disks([server], size):
        server.start().ready()
        write_until_refused(server, "large/")
        server.http("DELETE", "/v1/kv/large/?recurse")
        wait_for_space([server], "new")


@pytest.mark.parametrize("prefix", ["main/", "r/"])
def test_deletion_ends_the_refusal_of_three_servers(tmp_path: Path, prefix: str) -> None:
    cluster = RangeCluster(tmp_path)
    with use_small_disks(cluster.servers, "64m"), run_ranges(cluster, "r/"):
        write_until_refused(cluster.servers[0], prefix)
        cluster.servers[0].http("DELETE", f"/v1/kv/{prefix}?recurse")
        wait_for_space(cluster.servers, f"{prefix}new")


def test_log_of_the_previous_release_shrinks_and_remains_readable_for_it(tmp_path: Path) -> None:
    previous = build_release(PREVIOUS_COMMIT)
    server = Agent(tmp_path, "n1", "-server", "-bootstrap")
    with use_small_disks([server], "128m"):
        previous.start(server).put("kept", b"1")
        for number in range(100):
            server.put(f"large/{number}", VALUE)
        assert not has_space(CURRENT.start(server))
        server.http("DELETE", "/v1/kv/large/?recurse")
        wait_for_space([server], "new")
        server.kill()
        assert (previous.start(server).get("kept"), server.get("new"), server.get("large/0")) == (b"1", VALUE, None)
        assert server.put("after", b"1")
