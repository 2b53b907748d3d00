"""A real Consul client on our server, and our client on a real server, with mTLS."""

import asyncio
import gzip
import random
import re
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from urllib.error import HTTPError

import pytest
import uvloop

from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcError
from discovery.transport.rpc.snapshots import save_snapshot
from discovery.transport.tls import Tls, TlsOptions
from tests.framework.agents import Agent, Cluster, running
from tests.framework.consul import CONSUL, ConsulAgent, run_agent
from tests.framework.installed_programs import needs
from tests.framework.samples.archives import MemorySink
from tests.framework.waiting import until

pytestmark = needs("consul")

RESET_BY_CONSUL_LEADER = re.compile(r"failed to decode response: read tcp \S+:8300: read: connection reset by peer")
"""Go's error text, so only a Consul server that forwards a request can report it."""


def create_certificates(directory: Path, *commands: str) -> None:
    assert CONSUL is not None
    for command in ("ca create", "cert create -server", "cert create -client", *commands):
        subprocess.run([CONSUL, "tls", *command.split()], cwd=directory, check=True, capture_output=True)


def format_settings(directory: Path, role: str, datacenter: str = "dc1") -> str:
    return f"""-hcl=verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true
    datacenter = "{datacenter}" ca_file = "{directory}/consul-agent-ca.pem"
    cert_file = "{directory}/{datacenter}-{role}-consul-0.pem" key_file = "{directory}/{datacenter}-{role}-consul-0-key.pem" """


@pytest.fixture(params=["consul_client", "consul_server"])
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Agent]:
    server_type, client_type = (Agent, ConsulAgent) if request.param == "consul_client" else (ConsulAgent, Agent)
    create_certificates(tmp_path)
    settings = partial(format_settings, tmp_path)
    with (
        run_agent(server_type(tmp_path, "server", "-server", "-bootstrap", settings("server"))) as server,
        run_agent(client_type(tmp_path, "client", f"-retry-join={server.address}", settings("client"))) as agent,
    ):
        yield agent


def test_snapshot_is_saved_and_restored_although_the_client_closes_its_direction(client: Agent) -> None:
    until(lambda: client.put("key", b"saved"), "the first write")
    assert client.put("large", random.Random(1).randbytes(400_000))
    archive = client.http("GET", "/v1/snapshot", timeout=60)
    assert client.put("key", b"changed")
    client.http("PUT", "/v1/snapshot", archive, timeout=60)
    assert client.get("key") == b"saved"


def retry_forwarded_save(save: Callable[[], bytes]) -> bytes:
    """Call `save`, and retry it only if Consul's leader has reset the connection of a Consul follower.

    The follower sends `close_notify` after the request, and the leader closes the connection without reading it. On a busy
    machine, the resulting reset discards the reply. This also happens in a cluster that has only Consul agents.
    """
    for _ in range(20):
        try:
            return save()
        except (HTTPError, RpcError) as error:
            text = error.read().decode() if isinstance(error, HTTPError) else error.text
            assert RESET_BY_CONSUL_LEADER.search(text), text
    return save()


def save_and_restore(agent: Agent, server: Agent, query: str = "") -> None:
    until(lambda: server.put("key", b"saved"), "the write")
    archive = retry_forwarded_save(partial(agent.http, "GET", f"/v1/snapshot{query}", timeout=60))
    assert server.put("key", b"changed")
    agent.http("PUT", f"/v1/snapshot{query}", archive, timeout=60)
    until(lambda: server.get("key") == b"saved", "the restored value")


@pytest.mark.long
def test_snapshots_pass_through_consul_servers_that_forward_them(tmp_path: Path) -> None:
    create_certificates(tmp_path, "cert create -server -dc=dc2")
    cluster = Cluster(tmp_path, 3, flags=[format_settings(tmp_path, "server"), "-hcl=performance { raft_multiplier = 5 }"])
    cluster.servers = [ConsulAgent(tmp_path, each.name, *each.flags, address=each.address) for each in cluster.servers]
    with running(cluster):
        leader, (follower, _) = cluster.leader(), cluster.followers()
        # Agents choose their server at random, so the test calls each one as a client agent does.
        certificate, key = (str(tmp_path / f"dc1-client-consul-0{end}.pem") for end in ("", "-key"))
        ca = str(tmp_path / "consul-agent-ca.pem")
        options = TlsOptions(ca_file=ca, cert_file=certificate, key_file=key, verify_outgoing=True)
        dialer = Dialer(Tls(options))

        def save(server: Agent) -> bytes:
            call = save_snapshot(dialer, f"{server.address}:8300", sink := MemorySink(), datacenter="dc1", token="", stale=False)
            uvloop.run(asyncio.wait_for(call, 60))
            return gzip.decompress(sink.data)

        assert leader.put("key", b"in the snapshot")
        for server in cluster.servers:
            assert b"in the snapshot" in retry_forwarded_save(partial(save, server))
        remote = ("-server", "-bootstrap", f"-retry-join-wan={follower.address}", format_settings(tmp_path, "server", "dc2"))
        with (
            run_agent(Agent(tmp_path, "client", f"-retry-join={follower.address}", format_settings(tmp_path, "client"))) as agent,
            run_agent(Agent(tmp_path, "remote", *remote)) as other,
        ):
            until(lambda: other.put("key?dc=dc1", b"1") and leader.put("key?dc=dc2", b"1"), "the datacenters to join")
            until(lambda: agent.put("key?dc=dc2", b"1"), "the client's server to know the other datacenter")
            save_and_restore(agent, other, "?dc=dc2")
            save_and_restore(agent, leader)
            save_and_restore(other, leader, "?dc=dc1")
        # Only the leader gets this request: between Consul's own servers, a large archive may be cut off by a reset.
        for number in range(10):
            assert leader.put(f"large/{number}", random.Random(number).randbytes(400_000))
        assert len(save(leader)) > 4_000_000
