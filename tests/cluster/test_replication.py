"""A secondary datacenter catches up with changes that depend on each other, and with a restore of the primary one."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from .agents import Agent, until
from .test_acl_datacenters import MANAGEMENT, call, succeeds
from .test_mesh_datacenters import create_servers, is_allowed, send

SLOTS = " ".join(f'{name} = "{MANAGEMENT}"' for name in ("master", "agent", "replication"))
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ {SLOTS} }} }}'
WRITE = 'key_prefix "" { policy = "write" }'


@contextlib.contextmanager
def run_datacenters(primary: Agent, secondary: Agent) -> Iterator[tuple[Agent, Agent]]:
    with contextlib.ExitStack() as stack:
        for agent in (primary, secondary):
            stack.callback(agent.start().kill)
        for agent in (primary, secondary):
            wait_for_access(agent, MANAGEMENT, is_granted=True)
        yield primary, secondary


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[tuple[Agent, Agent]]:
    with run_datacenters(*create_servers(tmp_path, ACL)) as agents:
        # The management token works before the first copies.
        until(lambda: call(agents[1], "GET", "acl/replication")[1]["ReplicatedTokenIndex"], "the copies of the tokens")
        yield agents


def wait_for_access(agent: Agent, secret: str, *, is_granted: bool) -> None:
    expected = 200 if is_granted else 403
    until(lambda: call(agent, "PUT", "kv/a", token=secret)[0] == expected, f"status {expected} from {agent.name}", 45)


def create(agent: Agent, kind: str, **fields: Any) -> Any:
    return send(agent, "PUT", f"acl/{kind}", fields)


def list_names(agent: Agent) -> set[tuple[str, str]]:
    return {(row["ID"], row["Name"]) for kind in ("policies", "roles") for row in send(agent, "GET", f"acl/{kind}")}


def check_reuse_of_names_and_secrets(primary: Agent, secondary: Agent) -> None:
    team, left, right = (create(primary, "policy", Name=name, Rules=WRITE) for name in ("team", "left", "right"))
    role = create(primary, "role", Name="team", Policies=[{"Name": "left"}])
    links = [{"Policies": [{"Name": "team"}]}, {"Roles": [{"Name": "team"}]}, *[{"Policies": [{"Name": "left"}]}] * 3]
    tokens = [create(primary, "token", **link) for link in links]
    for token in tokens:
        wait_for_access(secondary, token["SecretID"], is_granted=True)
    # A token works before its policies are copied.
    until(lambda: list_names(secondary) == list_names(primary), "the copies")
    local, other = (create(secondary, "token", Local=True, Policies=[{"Name": "left"}]) for _ in range(2))

    secondary.kill()
    for kind, row in (("policy", team), ("role", role)):
        send(primary, "DELETE", f"acl/{kind}/{row['ID']}")
        create(primary, kind, Name="team")
    for row, name in ((left, "between"), (right, "left"), (left, "right")):
        send(primary, "PUT", f"acl/policy/{row['ID']}", {"Name": name, "Rules": WRITE})
    for token in tokens[2:]:
        send(primary, "DELETE", f"acl/token/{token['AccessorID']}")
    create(primary, "token", SecretID=tokens[2]["SecretID"])
    create(primary, "token", SecretID=local["SecretID"])
    renewed = create(primary, "token", AccessorID=tokens[3]["AccessorID"], Policies=[{"ID": left["ID"]}])
    secondary.start()

    for token in (renewed, other):
        wait_for_access(secondary, token["SecretID"], is_granted=True)
    for token in (*tokens, local):
        wait_for_access(secondary, token["SecretID"], is_granted=False)
    until(lambda: list_names(secondary) == list_names(primary), "the names")
    until(lambda: "replacing a local token" in secondary.log(), "the log line")


def check_restore(primary: Agent, secondary: Agent) -> None:
    policy = create(primary, "policy", Name="restored", Rules=WRITE)
    kept, deleted = (create(primary, "token", Policies=[{"Name": "restored"}]) for _ in range(2))
    for token in (kept, deleted):
        wait_for_access(secondary, token["SecretID"], is_granted=True)
    snapshot = primary.exchange("GET", f"/v1/snapshot?token={MANAGEMENT}")[2]
    send(primary, "DELETE", f"acl/token/{deleted['AccessorID']}")
    send(primary, "DELETE", f"acl/policy/{policy['ID']}")
    later = create(primary, "token", Policies=[{"Name": "global-management"}])
    wait_for_access(secondary, later["SecretID"], is_granted=True)
    wait_for_access(secondary, kept["SecretID"], is_granted=False)

    primary.exchange("PUT", f"/v1/snapshot?token={MANAGEMENT}", snapshot, timeout=60)
    for token in (kept, deleted, later):
        wait_for_access(secondary, token["SecretID"], is_granted=token is not later)


def test_reused_names_and_secrets_reach_the_secondary(servers: tuple[Agent, Agent]) -> None:
    check_reuse_of_names_and_secrets(*servers)


def test_restore_of_the_primary_reaches_the_secondary(servers: tuple[Agent, Agent]) -> None:
    check_restore(*servers)


def write_split_services(agent: Agent, protocol: str) -> None:
    send(agent, "DELETE", "config/service-splitter/web")
    for name in ("web", "api"):
        send(agent, "PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
    splits = [{"Weight": 50}, {"Weight": 50, "Service": "api"}]
    send(agent, "PUT", "config", {"Kind": "service-splitter", "Name": "web", "Splits": splits})


def has_split_services(agent: Agent, protocol: str) -> bool:
    status, reply = call(agent, "GET", "discovery-chain/web")
    return status == 200 and reply["Chain"]["Protocol"] == protocol and reply["Chain"]["StartNode"].startswith("splitter")


def test_new_protocol_of_split_services_reaches_the_secondary(servers: tuple[Agent, Agent]) -> None:
    primary, secondary = servers
    write_split_services(primary, "http")
    until(lambda: has_split_services(secondary, "http"), "the first copy")
    secondary.kill()
    write_split_services(primary, "grpc")
    secondary.start()
    until(lambda: has_split_services(secondary, "grpc"), "the new protocol")


def test_secondary_follows_a_primary_that_is_rebuilt_and_restored(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL)) as (primary, secondary):
        create(primary, "policy", Name="keys", Rules=WRITE)
        secret = create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"]
        send(primary, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "allow"})
        wait_for_access(secondary, secret, is_granted=True)
        snapshot = primary.exchange("GET", f"/v1/snapshot?token={MANAGEMENT}")[2]
        primary.kill()
        node_id = (primary.data_dir / "node-id").read_text().strip()
        shutil.rmtree(primary.data_dir)
        primary.flags += (f"-node-id={node_id}", f"-retry-join-wan={secondary.address}")
        wait_for_access(primary.start(), MANAGEMENT, is_granted=True)
        until(lambda: succeeds(secondary, "GET", "kv/a?dc=dc1", MANAGEMENT), "the new primary datacenter to be reachable")

        primary.exchange("PUT", f"/v1/snapshot?token={MANAGEMENT}", snapshot, timeout=60)
        later = create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"]
        for each in (later, secret):
            wait_for_access(secondary, each, is_granted=True)
        until(lambda: is_allowed(secondary, "web", "db"), "the intention")
