"""A new capability in a cluster that still has a server of the previous release."""

import io
import sys
from pathlib import Path

from discovery.state.store import StateStore
from discovery.wire import archive
from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster
from tests.framework.samples.archives import pack
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until

from . import later_agent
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
        until(lambda: REFUSAL in first.status_of("GET", "/v1/query")[2], "the rejection")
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
