"""Intentions and config entries cross between a datacenter of Consul and one of ours, in both directions."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.features.migration.real_clusters.migration import MigrationRun, start_runs
from tests.framework.agents import Agent
from tests.framework.command_line import run
from tests.framework.consul import IS_OLD, ConsulAgent
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.installed_programs import needs
from tests.framework.operations.acls import MANAGEMENT, call, send
from tests.framework.operations.datacenters import (
    ACL,
    create,
    create_servers,
    is_allowed,
    operate,
    restore,
    run_datacenters,
    save,
    started,
    wait_for_access,
    wait_for_same_root,
)
from tests.framework.waiting import until

pytestmark = needs("consul")

OWN_RULES: Final = 'acl = "write" operator = "write"'
RULES: Final = OWN_RULES + ' service_prefix "" { policy = "read" intentions = "read" }'
ALLOW_ALL_PATHS: Final = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
_CONTAINS: Final = [{"Action": "allow", "HTTP": {"Header": [{"Name": "a", "Contains": "b"}]}}]
UNKNOWN_TO_CONSUL: Final = ALLOW_ALL_PATHS if IS_OLD else _CONTAINS
"""Permissions that the release of Consul cannot express."""
HTTP: Final = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}


def as_consul(agent: Agent) -> Agent:
    pid_file = f"-pid-file={agent.data_dir}.pid"
    return ConsulAgent(agent.data_dir.parent, agent.name, *agent.flags, pid_file, address=agent.address)


def use_replication_token(primary: Agent, secondary: Agent, name: str, rules: str) -> None:
    create(primary, "policy", Name=name, Rules=rules)
    secret = create(primary, "token", Policies=[{"Name": name}])["SecretID"]
    send(secondary, "PUT", "agent/token/replication", {"Token": secret})


def create_intention(agent: Agent, source: str, destination: str, action: str) -> str:
    body = {"SourceName": source, "DestinationName": destination, "Action": action}
    return f"connect/intentions/{send(agent, 'POST', 'connect/intentions', body)['ID']}"


def write_sources(agent: Agent, name: str, *sources: dict[str, Any], **fields: Any) -> None:
    send(agent, "PUT", "config", {"Kind": "service-intentions", "Name": name, "Sources": sources, **fields})


def list_actions(agent: Agent, destination: str) -> dict[str, str]:
    rows = send(agent, "GET", "connect/intentions")
    return {row["SourceName"]: row.get("Action") for row in rows if row["DestinationName"] == destination}


def wait_for_actions(agent: Agent, destination: str, **actions: str) -> None:
    until(lambda: list_actions(agent, destination) == actions, f"the intentions {actions} in {agent.name}", 90)


def wait_for_protocol(agent: Agent, name: str, protocol: str | None, seconds: float = 90) -> None:
    def read() -> Any:
        return {entry["Name"]: entry["Protocol"] for entry in send(agent, "GET", "config/service-defaults")}.get(name)

    until(lambda: read() == protocol, f"the protocol {protocol} in {agent.name}", seconds)


def check_both_directions(primary: Agent, secondary: Agent, name: str) -> None:
    for writer, action, protocol in ((primary, "deny", "http"), (secondary, "allow", "grpc")):
        path = create_intention(writer, "web", name, action)
        send(writer, "PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
        for agent in (primary, secondary):
            wait_for_actions(agent, name, web=action)
            wait_for_protocol(agent, name, protocol)
        send(writer, "DELETE", path)
        send(writer, "DELETE", f"config/service-defaults/{name}")
        for agent in (primary, secondary):
            wait_for_actions(agent, name)
            wait_for_protocol(agent, name, None)


# --- Consul in the primary datacenter ---


@pytest.fixture(scope="module")
def consul_first(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Agent]]:
    primary, secondary = create_servers(tmp_path_factory.mktemp("consul-first"), ACL)
    with run_datacenters(as_consul(primary), secondary) as agents:
        use_replication_token(*agents, "replication", RULES)
        yield agents


def test_our_secondary_copies_from_consul_and_writes_there(consul_first: tuple[Agent, Agent]) -> None:
    primary, secondary = consul_first
    check_both_directions(primary, secondary, "db")
    assert [line for line in primary.log().splitlines() if "RPC error" in line and "Internal.Batch" not in line] == []
    assert "[ERROR]" not in secondary.log()


def test_each_change_in_consul_ends_the_wait_of_our_secondary(consul_first: tuple[Agent, Agent]) -> None:
    primary, secondary = consul_first
    # A change that ends no wait arrives after five seconds.
    for protocol in ("http", "grpc"):
        create_intention(primary, protocol, "cache", "deny")
        until(lambda: list_actions(secondary, "cache") == list_actions(primary, "cache"), "the intention", 4)
        send(primary, "PUT", "config", {"Kind": "service-defaults", "Name": "cache", "Protocol": protocol})
        wait_for_protocol(secondary, "cache", protocol, 4)


def test_intention_is_written_by_its_names_to_consul(consul_first: tuple[Agent, Agent]) -> None:
    primary, secondary = consul_first
    path = "connect/intentions/exact?source=web&destination=shop"
    create_intention(primary, "*", "shop", "deny")
    for action in ("allow", "deny"):
        send(secondary, "PUT", path, {"Action": action})
        assert list_actions(primary, "shop") == list_actions(secondary, "shop") == {"*": "deny", "web": action}
    for _ in range(2):
        send(secondary, "DELETE", path)
        assert list_actions(primary, "shop") == list_actions(secondary, "shop") == {"*": "deny"}


def test_conditions_that_consul_would_drop_are_refused(consul_first: tuple[Agent, Agent]) -> None:
    primary, secondary = consul_first
    names = {"SourceName": "web", "DestinationName": "vault", "Action": "allow"}
    entry = {"Kind": "service-intentions", "Name": "vault", "Sources": [{"Name": "web", "Permissions": ALLOW_ALL_PATHS}]}
    # Consul 1.16 has permissions, and itself rejects them for a TCP service.
    by_names, as_entry = ("Consul 1.8 has no", "invalid config entry kind") if IS_OLD else ('has protocol "tcp"',) * 2
    for method, path, body, error in (
        ("POST", "connect/intentions", {**names, "Permissions": ALLOW_ALL_PATHS}, "service-intentions entry"),
        ("POST", "connect/intentions", {**names, "SourcePeer": "other"}, "service-intentions entry"),
        ("PUT", "connect/intentions/exact?source=web&destination=vault", {"Permissions": ALLOW_ALL_PATHS}, by_names),
        ("PUT", "config", entry, as_entry),
    ):
        assert error in str(call(secondary, method, path, body)[1])
    assert list_actions(primary, "vault") == list_actions(secondary, "vault") == {}


@pytest.mark.long
def test_copies_stay_if_consul_hides_them_from_the_token(consul_first: tuple[Agent, Agent]) -> None:
    primary, secondary = consul_first
    create_intention(primary, "web", "hidden", "deny")
    wait_for_actions(secondary, "hidden", web="deny")
    for name, rules in (("none", ""), ("services", 'service_prefix "" { policy = "read" intentions = "deny" }')):
        use_replication_token(primary, secondary, name, f"{OWN_RULES} {rules}")
        until(lambda: "Consul hides" in operate(secondary, "status").out, "the error of the replication")
        assert list_actions(secondary, "hidden") == {"web": "deny"}
        use_replication_token(primary, secondary, f"after-{name}", RULES)
        until(lambda: "Consul hides" not in operate(secondary, "status").out, "the next copy")


# --- Consul in the secondary datacenter ---


@pytest.fixture(scope="module")
def ours_first(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Agent]]:
    primary, secondary = create_servers(tmp_path_factory.mktemp("ours-first"), ACL)
    with storing_protections(), started(primary):
        wait_for_access(primary, MANAGEMENT, is_granted=True)
        send(primary, "PUT", "config", HTTP)
        with started(consul := as_consul(secondary)):
            until(lambda: call(consul, "GET", "config/proxy-defaults/global")[0] == 200, "the first copy", 90)
            # Consul may copy the management token before its policy, and then denies it everything in between.
            until(lambda: call(consul, "GET", "acl/replication")[1]["ReplicatedIndex"], "the copies of the policies", 90)
            wait_for_access(consul, MANAGEMENT, is_granted=True)
            use_replication_token(primary, consul, "replication", RULES)
            yield primary, consul


@pytest.mark.long
def test_consul_secondary_copies_from_us_and_writes_here(ours_first: tuple[Agent, Agent]) -> None:
    primary, secondary = ours_first
    check_both_directions(primary, secondary, "db")
    assert [each["Tags"].get("ft_si") for each in send(secondary, "GET", "agent/members?wan=1") if "s1" in each["Name"]] == ["1"]


@pytest.mark.long
def test_consul_secondary_denies_what_it_cannot_express(ours_first: tuple[Agent, Agent]) -> None:
    primary, secondary = ours_first
    plain = [{"Name": "*", "Action": "allow"}, {"Name": "web", "Action": "allow"}]
    write_sources(primary, "api", *plain)
    wait_for_actions(secondary, "api", **{"*": "allow", "web": "allow"})
    remote = {"Name": "other", "Peer": "far", "Action": "allow"}
    write_sources(primary, "api", plain[0], {"Name": "web", "Permissions": UNKNOWN_TO_CONSUL}, remote)
    wait_for_actions(secondary, "api", **{"*": "allow", "web": "deny"}, **({} if IS_OLD else {"other": "allow"}))
    assert (is_allowed(secondary, "web", "api"), is_allowed(secondary, "shop", "api")) == (False, True)
    keys = {"Remote": {"URI": "https://example.com/keys"}}
    send(primary, "PUT", "config", {"Kind": "jwt-provider", "Name": "p", "JSONWebKeySet": keys})
    write_sources(primary, "api", *plain, JWT={"Providers": [{"Name": "p"}]})
    action = "deny" if IS_OLD else "allow"
    wait_for_actions(secondary, "api", **{"*": action, "web": action})
    if not IS_OLD:
        assert send(secondary, "GET", "config/service-intentions/api")["JWT"] == {"Providers": [{"Name": "p"}]}


@pytest.mark.long
def test_consul_secondary_changes_sources_of_an_entry(ours_first: tuple[Agent, Agent]) -> None:
    primary, secondary = ours_first
    write_sources(primary, "shop", {"Name": "a", "Action": "allow"}, {"Name": "b", "Permissions": UNKNOWN_TO_CONSUL})
    wait_for_actions(secondary, "shop", a="allow", b="deny")
    if IS_OLD:
        # This release has only calls by ID, so it gets derived ones.
        listed = send(secondary, "GET", "connect/intentions")
        rows = {row["SourceName"]: row for row in listed if row["DestinationName"] == "shop"}
        paths = {name: f"connect/intentions/{row['ID']}" for name, row in rows.items()}
        assert send(secondary, "GET", f"{paths['b']}?dc=dc1")["Action"] == "deny"
        assert "needs the service-intentions entry" in call(secondary, "PUT", paths["b"], rows["b"])[1]
        send(secondary, "PUT", paths["a"], {**rows["a"], "Action": "deny"})
    else:
        paths = {name: f"connect/intentions/exact?source={name}&destination=shop" for name in "ab"}
        send(secondary, "PUT", paths["a"], {"Action": "deny"})
    send(secondary, "DELETE", paths["b"])
    for agent in ours_first:
        wait_for_actions(agent, "shop", a="deny")


@pytest.mark.long
def test_restore_of_our_primary_reaches_a_consul_secondary(ours_first: tuple[Agent, Agent]) -> None:
    primary, secondary = ours_first

    def write(protocol: str, action: str) -> None:
        send(primary, "PUT", "config", {"Kind": "service-defaults", "Name": "restored", "Protocol": protocol})
        write_sources(primary, "restored", {"Name": "web", "Action": action})

    write("http", "deny")
    snapshot = save(primary)
    write("grpc", "allow")
    wait_for_protocol(secondary, "restored", "grpc")
    wait_for_actions(secondary, "restored", web="allow")
    restore(primary, snapshot)
    wait_for_protocol(secondary, "restored", "http", 30)
    wait_for_actions(secondary, "restored", web="deny")


# --- Migration ---


def migrate(old: Agent, stack: contextlib.ExitStack) -> Agent:
    directory = old.data_dir.parent / "new"
    directory.mkdir(exist_ok=True)
    flags = [flag for flag in old.flags if not flag.startswith("-pid-file")]
    flags += ["-yes", "-writers-stopped", "-accept-losses", f"-stop-command=kill $(cat {old.data_dir}.pid)"]
    new = MigrationRun(directory, old.name, *flags, f"-http-addr={old.address}:8500", address=old.address)
    start_runs(stack, [new])
    new.finish()
    return new


@pytest.mark.long
@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["primary first", "secondary first"])
def test_datacenters_are_migrated_in_any_order(tmp_path: Path, order: tuple[int, int]) -> None:
    agents = list(map(as_consul, create_servers(tmp_path)))
    with started(*agents), contextlib.ExitStack() as stack:
        wait_for_same_root(*agents)
        path = create_intention(agents[0], "a", "db", "allow")
        send(agents[0], "PUT", "config", HTTP)
        wait_for_actions(agents[1], "db", a="allow")
        for position, action in zip(order, ("deny", "allow"), strict=True):
            agents[position] = migrate(agents[position], stack)
            send(agents[0], "PUT", path, {"SourceName": "a", "DestinationName": "db", "Action": action})
            wait_for_actions(agents[1], "db", a=action)
            check_both_directions(agents[0], agents[1], "api")
            wait_for_same_root(*agents)
            assert send(agents[1], "GET", "agent/connect/ca/leaf/web")["CertPEM"]
        assert "The new servers copy intentions and entries from dc1" in agents[1].log()


def test_dry_run_refuses_another_primary_datacenter(consul_first: tuple[Agent, Agent], tmp_path: Path) -> None:
    old = consul_first[0]
    flags = ("-server", "-bootstrap", '-hcl=primary_datacenter = "dc2"', f"-bind={old.address}", f"-data-dir={tmp_path}")
    result = run("migrate", "consul", "-dry-run", *flags, f"-http-addr={old.address}:8500", f"-token={MANAGEMENT}")
    assert 'primary_datacenter is "dc2": set it to "dc1"' in result.err


@pytest.mark.long
def test_secondary_from_a_snapshot_follows_changes_of_the_meantime(tmp_path: Path) -> None:
    first, second = create_servers(tmp_path, ACL)
    with run_datacenters(as_consul(first), as_consul(second)) as (primary, old):
        wait_for_same_root(primary, old)
        path = create_intention(primary, "a", "db", "allow")
        wait_for_actions(old, "db", a="allow")
        snapshot = tmp_path / "dc2.snap"
        snapshot.write_bytes(save(old))
        old.kill()
        send(primary, "PUT", path, {"SourceName": "a", "DestinationName": "db", "Action": "deny"})
        (tmp_path / "new").mkdir()
        node_id = f"-node-id={(old.data_dir / 'node-id').read_text()}"
        with started(new := Agent(tmp_path / "new", old.name, *second.flags, node_id, address=old.address)):
            wait_for_access(new, MANAGEMENT, is_granted=True)
            result = run("snapshot", "restore", f"-http-addr={new.address}:8500", f"-token={MANAGEMENT}", str(snapshot))
            assert result.code == 0, result
            wait_for_actions(new, "db", a="deny")
            check_both_directions(primary, new, "api")
