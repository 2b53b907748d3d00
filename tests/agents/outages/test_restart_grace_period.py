"""An announced restart keeps the services and locks of a node. Other stops get no grace period."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until
from tests.framework.workloads.outage_observers import Applications

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root-token" default = "root-token" } }'
FLAGS = [ACL, '-hcl=dns_config { serve_stale_for = "72h" }']


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests measure time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def stop(agent: Agent, number: signal.Signals) -> None:
    agent.signal(number)
    agent.wait()


@pytest.mark.parametrize("role", split_cases(short=["client", "leader", "only server"], long=["client of init", "follower"]))
def test_announced_restart_keeps_services_and_locks(tmp_path: Path, role: str) -> None:
    flags = [*FLAGS, "-hcl=leave_on_terminate = false"] if role == "client of init" else FLAGS
    with running(Cluster(tmp_path, 3 if role in ("leader", "follower") else 1, clients=2, flags=flags)) as cluster:
        agent = cluster.followers()[0] if role == "follower" else cluster.clients[1] if "client" in role else cluster.leader()
        applications = Applications([cluster.clients[0], agent])
        stop(agent, signal.SIGUSR2)
        applications.observe(25)
        agent.start()
        until(lambda: agent.http("GET", "/v1/agent/services"), "the agent to listen")
        applications.observe(10, allows_errors=True)
        applications.observe(15)
        assert applications.has_lock()
        assert not any("marking health critical" in server.log() for server in cluster.servers)


@pytest.mark.parametrize(("number", "grace_seconds"), [(signal.SIGUSR2, 30), (signal.SIGTERM, 0), (signal.SIGKILL, 0)])
def test_grace_period_is_limited_to_one_announced_restart(
    tmp_path: Path, back_end: BackEnd, number: signal.Signals, grace_seconds: int
) -> None:
    with running(Cluster(tmp_path, 1, clients=2, flags=[*FLAGS, "-hcl=leave_on_terminate = false"])) as cluster:
        agent = Applications(cluster.clients).holder
        stop(agent, signal.SIGUSR2)
        agent.start().ready()
        back_end.sleep(1)
        stop(agent, number)
        stopped_at = back_end.now()
        until(lambda: not cluster.clients[0].dns("db.service.consul").rr, "the instance to leave DNS", timeout=60)
        assert grace_seconds < back_end.now() - stopped_at < grace_seconds + 15


@pytest.mark.parametrize(
    ("number", "age_seconds", "downtime_seconds", "status"),
    [
        (signal.SIGUSR2, 5, 20, "passing"),
        (signal.SIGUSR2, 11, 1, "critical"),
        (signal.SIGUSR2, 5, 70, "critical"),
        (signal.SIGTERM, 5, 20, "critical"),
    ],
)
def test_ttl_check_does_not_expire_during_an_announced_restart(
    tmp_path: Path, back_end: BackEnd, number: signal.Signals, age_seconds: int, downtime_seconds: int, status: str
) -> None:
    with running(Cluster(tmp_path, 1, flags=FLAGS)) as cluster:
        agent = cluster.leader()
        agent.http("PUT", "/v1/agent/check/register", {"Name": "web", "TTL": "10s"})
        agent.http("PUT", "/v1/agent/check/pass/web")
        back_end.sleep(age_seconds)
        stop(agent, number)
        back_end.sleep(downtime_seconds)
        agent.start()
        assert until(lambda: agent.http("GET", "/v1/agent/checks"), "the agent to listen")["web"]["Status"] == status
