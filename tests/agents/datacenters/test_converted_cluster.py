"""A cluster that ran on its own keeps its data as a secondary datacenter, until the operator accepts the primary one."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.operations.acls import MANAGEMENT, send
from tests.framework.operations.datacenters import (
    ACL,
    REPLACED,
    create_servers,
    operate,
    started,
    wait_for_access,
    wait_for_errors,
)
from tests.framework.waiting import until

NO_MESH = "-hcl=connect { enabled = false }"


def write(agent: Agent, kind: str) -> None:
    if kind == "intention":
        send(agent, "POST", "connect/intentions", {"SourceName": agent.name, "DestinationName": "db", "Action": "allow"})
    elif kind == "entry":
        send(agent, "PUT", "config", {"Kind": "service-defaults", "Name": "db", "Meta": {"owner": agent.name}})


def list_owners(agent: Agent) -> list[str]:
    entries = send(agent, "GET", "config/service-defaults")
    return [each["Meta"]["owner"] for each in entries] + [each["SourceName"] for each in send(agent, "GET", "connect/intentions")]


@pytest.mark.parametrize(
    ("kind", "flags"),
    [("intention", ()), ("entry", (NO_MESH,)), ("intention", (ACL,)), ("nothing", ())],
    ids=["intention", "entry without mesh", "ACLs", "nothing to lose"],
)
def test_converted_cluster_keeps_its_data_until_the_consent(tmp_path: Path, kind: str, flags: tuple[str, ...]) -> None:
    primary, secondary = create_servers(tmp_path)
    primary.flags += flags
    as_secondary = secondary.flags + flags
    secondary.flags = (*(flag for flag in as_secondary if "join-wan" not in flag), '-hcl=primary_datacenter = "dc2"')
    with ExitStack() as stack:
        # One after the other, because a cluster is recognized by the time at which it has set up its ACLs.
        for agent in (primary, secondary):
            stack.enter_context(started(agent))
            wait_for_access(agent, MANAGEMENT, is_granted=True)
        write(primary, "entry")
        write(secondary, kind)
        secondary.kill()
        secondary.flags = as_secondary
        secondary.start()
        if kind != "nothing":
            wait_for_errors(secondary, REPLACED)
            assert list_owners(secondary) == [secondary.name]
            assert "accept-primary" in operate(secondary, "status").err
            assert operate(secondary, "accept-primary").code == 0
        until(lambda: list_owners(secondary) == [primary.name], "the copy")
        secondary.kill()
        wait_for_errors(secondary.start(), None)
        send(primary, "DELETE", "config/service-defaults/db")
        until(lambda: not list_owners(secondary), "the deletion of the copy")
