"""Agent process on a full file system: it rejects writes, continues to serve reads and DNS, and recovers by itself."""

from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.waiting import until
from tests.unit.storage.rig import fill_file_system, small_disk

pytestmark = pytest.mark.processes("disks")

WEB = {
    "ID": "web",
    "Name": "web",
    "Address": "10.1.1.1",
    "Port": 80,
    "Check": {"TTL": "1h", "CheckID": "web", "Status": "passing"},
}


def test_agent_on_full_disk_serves_reads_and_recovers(tmp_path: Path) -> None:
    """Also covers finding 12: a registration on a full disk gets the reason instead of an internal error."""
    with small_disk(tmp_path / "disk", "6m") as disk:
        agent = Agent(disk, "n1", "-server", "-bootstrap")
        agent.log_file = tmp_path / "n1.log"
        agent.start().ready()
        try:
            agent.http("PUT", "/v1/agent/service/register", WEB)
            until(lambda: agent.dns("web.service.consul").rr, "the service to be in DNS")
            agent.put("before", b"1")
            ballast = disk / "ballast"
            fill_file_system(ballast)
            until(lambda: agent.status_of("PUT", "/v1/kv/big", bytes(300_000))[0] == 500, "a write to be rejected")
            fill_file_system(ballast)
            status, _, text = agent.status_of("PUT", "/v1/kv/refused", bytes(300_000))
            assert (status, b"no space" in text) == (500, True)
            status, _, text = agent.status_of("PUT", "/v1/agent/service/register", {"ID": "other", "Name": "other"})
            assert (status, b"cannot be stored" in text) == (500, True)
            assert agent.http("PUT", "/v1/agent/check/pass/web") is None
            assert agent.get("before", "&stale") == agent.get("before") == b"1"
            assert len(agent.http("GET", "/v1/health/service/web?passing")) == 1
            assert agent.dns("web.service.consul").rr
            ballast.unlink()
            until(lambda: agent.put("after", b"1"), "writes to be accepted again")
            assert agent.process is not None
            assert agent.process.poll() is None
            assert "Traceback" not in agent.log()
        finally:
            agent.kill()
