"""A new capability in a cluster that still has a server of the previous release."""

import io
import sys
from pathlib import Path

import pytest

from discovery.state.store import StateStore
from discovery.wire import archive
from tests.cluster.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.leadership import elect
from tests.framework.state_comparison import compare_states
from tests.framework.waiting import until
from tests.support.archives import pack
from tests.support.schema import SCHEMA

from . import later_agent
from .judged_writes import create_proxy, create_registration
from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release, stop, wait_for_snapshot

QUERY = {"Name": "web", "Service": {"Service": "web"}}
REFUSAL = b'"trial" is not available until all servers support it: upgrade and start these servers, or remove them: s3'


def build_archive(server: Agent, capability: str) -> bytes:
    """Return an archive of an empty state that needs `capability`."""
    store = StateStore(SCHEMA)
    store.used_capabilities.add(capability)
    state = b"".join(store.capture().chunks())
    meta = archive.verify(io.BytesIO(server.exchange("GET", "/v1/snapshot")[2]))
    return pack(meta, state)


def test_capability_needs_all_servers_and_then_prevents_rollback(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS, FREQUENT_SNAPSHOTS, "-hcl=autopilot { cleanup_dead_servers = false }"])
    first, second, last = cluster.servers
    usual, later = last.program, [sys.executable, later_agent.__file__]
    first.program = second.program = later
    last.prefix = previous.prefix
    try:
        cluster.start()
        until(lambda: REFUSAL in first.status_of("GET", "/v1/query")[2], "the refusal")
        stop(last)
        assert REFUSAL in cluster.leader().status_of("POST", "/v1/query", QUERY)[2]
        assert first.put("kept", b"1")
        assert REFUSAL in first.status_of("PUT", "/v1/snapshot", build_archive(first, "trial"))[2]
        assert b"it needs unknown features: other" in first.status_of("PUT", "/v1/snapshot", build_archive(first, "other"))[2]
        assert first.get("kept") == b"1"

        last.program = later
        CURRENT.start(last)
        until(lambda: first.http("POST", "/v1/query", QUERY), "the capability")
        assert len(until(lambda: last.http("GET", "/v1/query?stale"), "the query")) == 1
        first.http("PUT", "/v1/snapshot", first.exchange("GET", "/v1/snapshot")[2])
        wait_for_snapshot(last)

        stop(last)
        last.program, last.prefix = usual, previous.prefix
        assert last.start().wait() == 1
        assert "it needs unknown features: trial; use the release that wrote it" in last.log()
        assert "Traceback" not in last.log()
    finally:
        cluster.stop()


def read_files(server: Agent) -> dict[Path, bytes]:
    """Return the files of the data directory, apart from the lock, which names the last process."""
    return {file: file.read_bytes() for file in server.data_dir.rglob("*") if file.is_file() and file.suffix != ".lock"}


@pytest.mark.long
def test_duplicate_path_needs_all_servers_and_then_prevents_rollback(tmp_path: Path, release_0_4: Release) -> None:
    def register(server: Agent) -> tuple[int, str]:
        status, _, text = server.status_of("PUT", "/v1/catalog/register", create_registration("node", Service=proxy))
        return status, text.decode()

    def read_proxies(server: Agent) -> list[object]:
        return [each["ServiceProxy"] for each in server.http("GET", "/v1/catalog/service/web-proxy?stale")]

    proxy = create_proxy("web", ("/health", 21500), ("/health", 21501))
    cluster = Cluster(tmp_path, 3, flags=["-hcl=autopilot { cleanup_dead_servers = false }"])
    first, _, last = cluster.servers
    last.prefix = release_0_4.prefix
    with running(cluster):
        elect(cluster, last)
        assert "duplicate paths exposed" in register(first)[1]
        elect(cluster, first)
        for server in (first, last):
            assert REFUSAL.decode().replace("trial", "rules") in register(server)[1]
        assert first.put("later", b"1")
        for server in cluster.servers:
            server.wait_for_value("later", b"1")
            assert read_proxies(server) == []

        CURRENT.start(last)
        until(lambda: register(last)[0] == 200, "the capability")
        expected = until(lambda: read_proxies(last), "the registration")
        assert until(lambda: compare_states(first), "a comparison of all servers") == {"agrees"}

        for has_snapshot in (False, True):
            if has_snapshot:
                wait_for_snapshot(last)
            stop(last)
            assert any(last.data_dir.glob("raft/snapshots/*.snapshot")) is has_snapshot
            files, start = read_files(last), len(last.log())
            last.prefix = release_0_4.prefix
            assert last.start().wait() == 1
            assert "use the release that wrote it" in last.log()[start:]
            assert [file for file, data in read_files(last).items() if data != files.get(file)] == []
            assert read_files(last).keys() == files.keys()
            last.flags += (FREQUENT_SNAPSHOTS,)
            assert until(lambda: read_proxies(CURRENT.start(last)), "the registration") == expected
