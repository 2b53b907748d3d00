"""History with elections, failures, tokens, TLS and a range. `test_agents.py` compares its logs in two processes."""

import json
import signal
from pathlib import Path

import pytest

from tests.framework.agents import Agent, BackEnd, time_of_day
from tests.framework.certificates import Ca
from tests.framework.features.ranges import RangeCluster, list_range_processes, run_ranges
from tests.framework.waiting import until

pytestmark = pytest.mark.usefixtures("both_back_ends")

TOKEN = "5f6c3a1e-8f0b-4a57-9d0e-2b7c41d9a630"


def list_flags(directory: Path) -> list[str]:
    ca = Ca(directory)
    certificate, key = ca.issue("rpc", "server.dc1.consul")
    files = f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}"'
    tokens = f'initial_management = "{TOKEN}" default = "{TOKEN}"'
    return [
        f"-hcl=tls {{ internal_rpc {{ {files} verify_incoming = true verify_outgoing = true verify_server_hostname = true }} }}",
        f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}',
        "-encrypt=pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
    ]


def count_instances(agent: Agent, service: str) -> int:
    return len(agent.http("GET", f"/v1/health/service/{service}?passing&stale&cached"))


def test_history(tmp_path: Path, back_end: BackEnd) -> None:
    with run_ranges(RangeCluster(tmp_path, 3, clients=2, flags=list_flags(tmp_path)), "r/") as cluster:
        client, services = cluster.clients[0], ("web", "db", "cache", "queue")
        assert client.put("first", b"1")
        token = client.http("PUT", "/v1/acl/token", {"ExpirationTTL": "1m"})
        for agent in cluster.clients:
            for name in services:
                agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "20s", "Status": "passing"}})
        until(lambda: all(count_instances(each, name) == 2 for each in cluster.clients for name in services), "all instances")
        session = client.http("PUT", "/v1/session/create", {"TTL": "10s"})["ID"]
        assert client.put(f"lock?acquire={session}", b"1")
        assert client.put(f"r/lock?acquire={session}", b"1")
        list_range_processes(cluster.find_range_leader("r/"))[0].kill()

        (leader := cluster.leader()).kill()
        cluster.leader()
        leader.start().ready()
        (leader := cluster.leader()).signal(signal.SIGTERM)
        leader.wait()
        cluster.leader()
        leader.start().ready()
        cluster.clients[1].kill()

        back_end.sleep(60)
        assert client.status_of("GET", f"/v1/acl/token/{token['AccessorID']}")[0] == 403
        assert not any(count_instances(client, name) for name in services)
        state = [client.http("GET", path) for path in ("/v1/health/state/any", "/v1/kv/?recurse", "/v1/coordinate/nodes")]
        (tmp_path / "state.log").write_text(json.dumps([token, session, state, time_of_day()], indent=1))
