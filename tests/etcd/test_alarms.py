"""The real etcdctl sees the health and the alarms of a server."""

from pathlib import Path

from tests.cluster.agents import run_agent

from .helpers import Client, etcdctl


def test_endpoint_is_healthy_except_while_the_quota_is_exceeded(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev", "-hcl=etcd { enabled = true, quota_backend_bytes = 5000 }") as agent:
        with Client(agent.address) as client:
            revision = client.call("Put", key=b"a").header.revision
        etcdctl(agent.address, "endpoint", "health")
        etcdctl(agent.address, "put", "b", "x" * 6000, succeeds=False)
        assert "NOSPACE" in etcdctl(agent.address, "endpoint", "health", succeeds=False)
        assert "compact the history" in etcdctl(agent.address, "alarm", "disarm", succeeds=False)
        etcdctl(agent.address, "compact", str(revision))
        etcdctl(agent.address, "endpoint", "health")
