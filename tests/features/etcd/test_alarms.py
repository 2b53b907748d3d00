"""Alarms, and the recovery from a full store with the real etcdctl."""

from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.features.etcd.helpers import Client, etcdctl, run_etcd_agent


@pytest.mark.effect_of("etcd.enabled", "etcd.quota_backend_bytes")
def test_full_store_recovers_with_compact_defrag_and_disarm(tmp_path: Path) -> None:
    with run_etcd_agent(tmp_path, "quota_backend_bytes = 5000") as agent, Client(agent.address) as client:
        address, value = agent.address, "x" * 3000
        etcdctl(address, "put", "a", value)
        etcdctl(address, "endpoint", "health")
        assert "database space exceeded" in etcdctl(address, "put", "b", value, succeeds=False)
        assert "NOSPACE" in etcdctl(address, "endpoint", "health", succeeds=False)
        assert "alarm:NOSPACE" in etcdctl(address, "endpoint", "status")
        assert value in etcdctl(address, "get", "a")
        assert agent.put("a", b"1")

        etcdctl(address, "compact", str(client.call("DeleteRange", key=b"a").header.revision))
        etcdctl(address, "defrag")
        assert "alarm:NOSPACE" in etcdctl(address, "alarm", "disarm")
        etcdctl(address, "put", "b", value)
        etcdctl(address, "endpoint", "health")


@pytest.mark.parametrize(("kind", "error"), [("NOSPACE", "database space exceeded"), ("CORRUPT", "corrupt cluster")])
def test_client_raises_and_clears_alarms_as_in_etcd(agent: Agent, real_etcd: str, kind: str, error: str) -> None:
    for address in (real_etcd, agent.address):
        with Client(address) as client:
            assert not client.call("Alarm", action="ACTIVATE", memberID=7).alarms
            raised = client.call("Alarm", action="ACTIVATE", memberID=7, alarm=kind).alarms
            assert etcdctl(address, "alarm", "list").split() == ["memberID:7", f"alarm:{kind}"]
            assert client.call("Status").errors == [f"memberID:7 alarm:{kind} "]
            assert bool(client.call("Alarm", alarm="CORRUPT").alarms) == (kind == "CORRUPT")
            assert error in etcdctl(address, "put", "a", "1", succeeds=False)
            etcdctl(address, "del", "a", succeeds=kind == "NOSPACE")
            client.call("Range", key=b"a")
            assert not client.call("Alarm", action="DEACTIVATE", memberID=8, alarm=kind).alarms
            assert client.call("Alarm", action="DEACTIVATE", memberID=7, alarm=kind).alarms == raised
            client.call("Put", key=b"a")
