"""Cluster with ACLs, and DNS lookups of its services."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.framework.agents import Agent, Cluster, current_back_end, running
from tests.framework.waiting import until

FLAGS = (
    '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" default = "root" } }',
    '-hcl=dns_config { serve_stale_for = "72h" }',
)


@contextmanager
def run_cluster(directory: Path, *flags: str, servers: int = 1, clients: int = 3) -> Iterator[Cluster]:
    with running(Cluster(directory, servers, clients=clients, flags=(*FLAGS, *flags))) as cluster:
        yield cluster


def register(agent: Agent, name: str, check: object = None) -> None:
    agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": check})


def resolve(agent: Agent, name: str) -> set[str]:
    return {str(record.rdata) for record in agent.dns(f"{name}.service.consul").rr}


def wait_for(observer: Agent, name: str, *agents: Agent, timeout: float = 30) -> None:
    until(lambda: resolve(observer, name) == {each.address for each in agents}, f"the instances of {name}", timeout)


def observe(observer: Agent, name: str, *agents: Agent, seconds: float) -> None:
    clock = current_back_end()
    started = clock.now()
    while clock.now() < started + seconds:
        assert resolve(observer, name) == {each.address for each in agents}, f"after {clock.now() - started:.1f} s"
        clock.sleep(0.25)
