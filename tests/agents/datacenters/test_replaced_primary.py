"""A secondary datacenter keeps its copies while the primary one is another cluster, and reports the state of its replication."""

import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.features.diagnostics.doctor.cluster import check_raft
from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent
from tests.framework.operations.acls import MANAGEMENT, call, send, succeeds
from tests.framework.operations.datacenters import (
    ACL,
    REMOTE_TOKENS,
    REPLACED,
    WRITE,
    create,
    create_servers,
    list_names,
    operate,
    read_roots,
    rebuild,
    restore,
    run_datacenters,
    save,
    started,
    wait_for_access,
    wait_for_errors,
    wait_for_same_root,
    write_denial,
)
from tests.framework.waiting import until

PROMETHEUS = '-hcl=telemetry { prometheus_retention_time = "1m" }'


def list_findings(agent: Agent, level: str) -> list[str]:
    client = Client(Endpoint(host=agent.address, port=HTTP_PORT, token=MANAGEMENT))
    target: Any = SimpleNamespace(is_responding=True, client=client)
    return [f"{each.subject} {each.text}" for each in check_raft(target) if each.level == level]


def read_metrics(agent: Agent, name: str) -> list[float]:
    text = agent.exchange("GET", f"/v1/agent/metrics?format=prometheus&token={MANAGEMENT}")[2].decode()
    return [float(value) for value in re.findall(rf"(?m)^consul_(?:\w+_)?replication_{name}\S* (\S+)$", text)]


def describe_copies(agent: Agent) -> list[object]:
    roots = [root["ID"] for root in read_roots(agent)["Roots"] if root["Active"]]
    return [list_names(agent), [row["ID"] for row in send(agent, "GET", "connect/intentions")], roots]


@pytest.mark.parametrize("flags", [(), (REMOTE_TOKENS,)], ids=["copied tokens", "remote tokens"])
def test_secondary_keeps_its_copies_until_the_restore(tmp_path: Path, flags: tuple[str, ...]) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL, PROMETHEUS, *flags)) as (primary, secondary):
        create(primary, "policy", Name="keys", Rules=WRITE)
        create(primary, "role", Name="team")
        secret = create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"]
        wait_for_access(secondary, secret, is_granted=True)
        write_denial(primary, secondary)
        wait_for_same_root(primary, secondary)
        snapshot, copies = save(primary), describe_copies(primary)
        assert read_metrics(secondary, "primary_replaced") == [0]

        rebuild(primary, secondary)
        foreign = create(primary, "token", Policies=[{"Name": "global-management"}])["SecretID"]
        wait_for_errors(secondary, REPLACED)
        assert describe_copies(secondary) == copies
        assert [succeeds(secondary, "PUT", "kv/a", each) for each in (secret, foreign)] == [True, False]
        assert REPLACED in call(secondary, "PUT", "acl/policy", {"Name": "lost"})[1]
        assert REPLACED in call(secondary, "PUT", "config", {"Kind": "service-defaults", "Name": "lost"})[1]
        assert REPLACED in secondary.log()
        assert REPLACED in "".join(list_findings(secondary, "error"))
        assert read_metrics(secondary, "primary_replaced") == [1]
        assert send(secondary, "GET", "internal/ui/servers")["Servers"][0]["Replication"]["IsPrimaryReplaced"]
        assert operate(secondary, "status").code == 2

        restore(primary, snapshot)
        wait_for_errors(secondary, None)
        wait_for_access(secondary, create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"], is_granted=True)
        assert describe_copies(secondary) == copies
        assert operate(secondary, "status").code == 0


def test_copies_survive_a_restart_and_a_restore_until_the_consent(tmp_path: Path) -> None:
    primary, secondary = create_servers(tmp_path, ACL)
    client = Agent(tmp_path, "c2", "-datacenter=dc2", ACL, '-hcl=primary_datacenter = "dc1"', f"-retry-join={secondary.address}")
    with run_datacenters(primary, secondary), started(client):
        weak_secrets = []
        for name in ("operator", "acl"):
            create(primary, "policy", Name=name, Rules=f'{name} = "write"')
            weak_secrets.append(create(secondary, "token", Policies=[{"Name": name}])["SecretID"])
        write_denial(primary, secondary)
        wait_for_same_root(primary, secondary)
        snapshot, copies = save(secondary), describe_copies(primary)
        secondary.kill()
        rebuild(primary, secondary)
        wait_for_errors(secondary.start(), REPLACED)
        restore(secondary, snapshot)
        wait_for_errors(secondary, REPLACED)
        assert describe_copies(secondary) == copies

        until(lambda: REPLACED in operate(client, "status").err, "the report through the client agent")
        for secret in weak_secrets:
            assert "Permission denied" in operate(client, "accept-primary", secret).err
        assert "send this request to a secondary one" in operate(primary, "accept-primary").err
        assert operate(client, "accept-primary").code == 0
        assert REPLACED not in operate(client, "status").out
        until(lambda: describe_copies(secondary) == describe_copies(primary), "the new copies")
        wait_for_errors(secondary, None)


def test_management_token_of_the_new_primary_can_consent(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL, REMOTE_TOKENS)) as (primary, secondary):
        wait_for_errors(secondary, None)
        secondary.kill()
        rebuild(primary, secondary)
        secondary.start()
        until(lambda: REPLACED in str(call(secondary, "PUT", "kv/a")[1]), "the rejection of all tokens")
        for fields in ({}, {"Local": True, "Policies": [{"Name": "global-management"}]}):
            assert operate(secondary, "accept-primary", create(primary, "token", **fields)["SecretID"]).code == 1
        assert operate(secondary, "accept-primary").code == 0
        wait_for_access(secondary, MANAGEMENT, is_granted=True)


def test_primary_without_acls_is_recognized_by_each_new_leader(tmp_path: Path) -> None:
    flags: tuple[str, ...] = ("-server", SHORT_TIMEOUTS, '-hcl=primary_datacenter = "dc1" connect { enabled = false }')
    primary = Agent(tmp_path, "p", *flags, "-bootstrap")
    flags += ("-datacenter=dc2", "-bootstrap-expect=3", f"-retry-join-wan={primary.address}", "-retry-interval=1s")
    first = Agent(tmp_path, "s0", *flags)
    servers = [first, *(Agent(tmp_path, f"s{number}", *flags, f"-retry-join={first.address}") for number in (1, 2))]
    entry = {"Kind": "service-defaults", "Name": "db"}

    def has_entry() -> bool:
        return succeeds(servers[0], "GET", "config/service-defaults/db", "")

    with started(primary):
        before_first_contact = save(primary.ready())
        with started(*servers):
            send(primary, "PUT", "config", entry)
            until(has_entry, "the copy")
            snapshot = save(primary)
            restore(primary, before_first_contact)
            until(lambda: call(servers[0], "GET", "config/service-defaults/db")[0] == 404, "the older state")
            restore(primary, snapshot)
            until(has_entry, "the newer state")

            rebuild(primary, first)
            (leader,) = (each for each in servers if each.address == first.leader())
            leader.kill()
            servers.remove(leader)
            wait_for_errors(servers[0], REPLACED)
            assert has_entry()
            restore(primary, snapshot)
            wait_for_errors(servers[0], None)


@pytest.mark.parametrize("flags", [(), (REMOTE_TOKENS,)], ids=["copied tokens", "remote tokens"])
def test_promoted_secondary_is_followed_without_consent(tmp_path: Path, flags: tuple[str, ...]) -> None:
    primary, second = create_servers(tmp_path, ACL, *flags)
    third = Agent(tmp_path, "s3", *second.flags, "-datacenter=dc3")
    with run_datacenters(primary, second), started(third):
        wait_for_access(third, MANAGEMENT, is_granted=True)
        send(primary, "PUT", "config", {"Kind": "service-defaults", "Name": "db"})
        for agent in (second, third):
            wait_for_same_root(primary, agent)
            until(partial(succeeds, agent, "GET", "config/service-defaults/db", MANAGEMENT), "the copy of the entry")
        # A consent that was not necessary must not make the copies count as incomplete.
        wait_for_errors(second, None)
        assert operate(second, "accept-primary").code == 0
        for agent in (primary, second, third):
            agent.kill()
            agent.flags += ('-hcl=primary_datacenter = "dc2"', f"-retry-join-wan={second.address}")
        wait_for_access(second.start(), MANAGEMENT, is_granted=True)
        create(second, "policy", Name="later")
        send(second, "DELETE", "config/service-defaults/db")
        for agent in (third, primary):
            agent.start()
            until(partial(succeeds, agent, "GET", "acl/policy/name/later", MANAGEMENT), f"the copy in {agent.name}")
        until(lambda: call(third, "GET", "config/service-defaults/db")[0] == 404, "the deletion of the copied entry")


@pytest.mark.parametrize("rules", ["", 'acl = "read"', 'acl = "write"'], ids=["nothing", "no tokens", "no entries"])
def test_promoted_secondary_that_is_missing_copies_is_not_followed(tmp_path: Path, rules: str) -> None:
    primary, second = create_servers(tmp_path, ACL)
    third = Agent(tmp_path, "s3", *second.flags, "-datacenter=dc3")
    with run_datacenters(primary, second):
        write_denial(primary, second)
        create(primary, "policy", Name="weak", Rules=rules)
        secret = create(primary, "token", Policies=[{"Name": "weak"}])["SecretID"]
        third.flags += (f'-hcl=acl {{ tokens {{ replication = "{secret}" }} }}',)
        with started(third):
            until(lambda: "kind=entries" in third.log() and "Permission denied" in third.log(), "the rejection")
            wait_for_same_root(primary, second)
            copies = describe_copies(primary)
            primary.kill()
            for agent in (third, second):
                agent.kill()
                agent.flags += ('-hcl=primary_datacenter = "dc3"', f"-retry-join-wan={third.address}")
                agent.start()
            wait_for_errors(second, "dc3 is a different or empty cluster")
            assert describe_copies(second) == copies


def test_nothing_is_copied_from_another_secondary(tmp_path: Path) -> None:
    primary, second = create_servers(tmp_path, ACL)
    third = Agent(tmp_path, "s3", *second.flags, "-datacenter=dc3")
    with run_datacenters(primary, second), started(third):
        until(lambda: call(third, "GET", "acl/replication")[1]["ReplicatedTokenIndex"], "the copies")
        third.kill()
        third.flags += ('-hcl=primary_datacenter = "dc2"',)
        wait_for_errors(third.start(), "not the primary datacenter, which is dc1")


def test_lag_and_errors_of_each_replication_are_reported(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL, PROMETHEUS)) as (primary, secondary):
        wait_for_same_root(primary, secondary)
        wait_for_errors(secondary, None)
        kinds = [line.split()[0] for line in list_findings(secondary, "ok") if "Replication from dc1 works" in line]
        assert kinds == ["policies", "roles", "tokens", "roots", "entries"]
        assert read_metrics(primary, "(?:lag_seconds|primary_replaced)") == []
        assert "copies nothing" in operate(primary, "status").out

        errors = read_metrics(secondary, "errors")
        primary.kill()
        wait_for_errors(secondary, "No path")
        assert min(read_metrics(secondary, "lag_seconds")) > 2
        assert all(now > before for now, before in zip(read_metrics(secondary, "errors"), errors, strict=True))
        assert len([line for line in list_findings(secondary, "warning") if "Replication from dc1" in line]) == len(kinds)
        assert operate(secondary, "status").code == 2
        primary.start()
        wait_for_errors(secondary, None)
        assert min(read_metrics(secondary, "lag_seconds")) <= 2
