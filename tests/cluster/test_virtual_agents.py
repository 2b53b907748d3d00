"""The virtual back end itself: what other tests rely on without checking it."""

import logging
import os
import re
import socket
import sys
import threading
import time
from pathlib import Path

import pytest

from discovery import tasks
from tests.transport.certificates import Authority

from .agents import Agent, Cluster, fresh_address, run_agent, running, until
from .virtual_agents import run_virtual_agents


def record_failover(folder: Path, seed: int, addresses: list[str]) -> list[list[str]]:
    """Return the log lines of three servers, of which the leader fails, without the ports that the kernel chooses."""
    folder.mkdir()
    with run_virtual_agents(seed), running(Cluster(folder, 3, addresses=addresses, flags=["-log-level=info"])) as cluster:
        cluster.leader().kill()
        assert cluster.leader().put("key", b"1")
    lines = [re.sub(r":\d{5}\b", ":PORT", server.log()).splitlines() for server in cluster.servers]
    # OpenSSL creates the key of the certificate authority with random numbers of its own.
    return [[line.partition(" root=")[0] for line in each] for each in lines]


def test_seed_repeats_the_logs(tmp_path: Path) -> None:
    addresses = [fresh_address() for _ in range(3)]
    first, again, other = (record_failover(tmp_path / name, seed, addresses) for name, seed in (("a", 1), ("b", 1), ("c", 2)))
    assert first == again
    assert first != other


def test_each_agent_has_its_own_log_and_level(tmp_path: Path) -> None:
    with (
        run_virtual_agents(0),
        run_agent(tmp_path, "loud", "-server", "-bootstrap", "-log-level=info") as loud,
        run_agent(tmp_path, "quiet", "-server", "-bootstrap", "-log-level=warn") as quiet,
    ):
        assert [agent.log().count("leadership acquired") for agent in (loud, quiet)] == [1, 0]
        assert [agent.log().count("bootstrap = true") for agent in (loud, quiet)] == [1, 1]


def test_killed_leader_hands_nothing_over_and_logs_nothing(tmp_path: Path) -> None:
    with run_virtual_agents(0) as back_end, running(Cluster(tmp_path, 3)) as cluster:
        leader, followers = cluster.leader(), cluster.followers()
        log, killed_at = leader.log(), back_end.now()
        leader.kill()
        with pytest.raises(OSError, match="refused"):
            leader.leader()
        until(lambda: "member failed: pool=LAN" in followers[0].log(), "gossip to notice the failure")
        assert back_end.now() > killed_at + 1
        assert "transfer" not in "".join(follower.log() for follower in followers)
        assert leader.log() == log


def test_request_times_out_in_virtual_time(tmp_path: Path) -> None:
    with run_virtual_agents(0) as back_end, run_agent(tmp_path, "a", "-dev") as agent:
        started = back_end.now()
        with pytest.raises(TimeoutError):
            agent.http("GET", "/v1/kv/a?index=1000", timeout=20)
        assert back_end.now() - started == pytest.approx(20, abs=0.01)


def test_agents_use_tls_between_each_other(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.issue("rpc", "server.dc1.consul")
    files = f'ca_file = "{authority.file}" cert_file = "{certificate}" key_file = "{key}"'
    checks = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
    flags = [f"-hcl=tls {{ internal_rpc {{ {files} {checks} }} }}"]
    with run_virtual_agents(0), running(Cluster(tmp_path, 3, clients=1, flags=flags)) as cluster:
        cluster.leader().kill()
        cluster.leader()
        until(lambda: cluster.clients[0].put("key", b"1"), "a write through the client")


def read_globals() -> list[object]:
    functions = [time.monotonic, os.urandom, socket.create_connection, threading.excepthook]
    return [*functions, *logging.root.handlers, logging.root.level, sys.stdout, sys.stderr, tasks._supervisor.count]


def count_descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def test_forgotten_agent_is_an_error_and_leaves_nothing_behind(tmp_path: Path) -> None:
    before, descriptors = read_globals(), count_descriptors()
    with pytest.raises(AssertionError, match="agents still run"), run_virtual_agents(0):
        Agent(tmp_path, "a", "-server", "-bootstrap").start().ready()
    assert read_globals() == before
    assert count_descriptors() <= descriptors
