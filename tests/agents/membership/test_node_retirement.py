"""`init -retire` and node renaming as in docs/operations/agents.md, with generated files: TLS, ACLs and a gossip key."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.api_client.members import Member
from discovery.cli.init.cluster_files import read_setting
from discovery.cli.init.retirement import Retirement
from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.command_line import Result, run_in_process
from tests.framework.operations.acls import call, succeeds
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("real clock")

FAST_GOSSIP = '-hcl=gossip_lan { probe_interval = "300ms" probe_timeout = "150ms" suspicion_mult = 2 }'
REFUSAL = "This node was retired"


class Site:
    """Directory of `init`, and agents that each have a copy of their directory."""

    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self.root, self.directory, self._stack = root, root / "init", stack
        self.directory.mkdir()

    def run(self, *arguments: str) -> Result:
        return run_in_process("init", *arguments, directory=self.directory)

    def init(self, *arguments: str) -> Any:
        result = self.run("-format=json", *arguments)
        assert result.code == 0, result.err
        return json.loads(result.out)

    def start(self, name: str, directory: str, *flags: str) -> Agent:
        copy = self.root / f"{name}-config"
        copy.mkdir()
        for file in (self.directory / directory).glob("*.hcl"):
            text = file.read_text().replace("/etc/discovery", str(copy))
            (copy / file.name).write_text(text.replace("/var/lib/discovery", str(self.root / name)))
        (copy / "tls").mkdir()
        for file in (self.directory / directory / "tls").iterdir():
            (copy / "tls" / file.name).write_bytes(file.read_bytes())
        agent = Agent(
            self.root, name, f"-config-dir={copy}", FAST_GOSSIP, *flags, address=None if directory == "client" else directory
        )
        self._stack.callback(agent.kill)
        return agent.start()

    @property
    def token(self) -> str:
        return (self.directory / "operator/management.token").read_text().strip()

    def get(self, server: Agent, path: str) -> Any:
        status, body = call(server, "GET", path, token=self.token)
        assert status == 200
        return body

    def command(self, server: Agent, *arguments: str) -> None:
        result = run_in_process(*arguments, address=f"{server.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": self.token})
        assert result.code == 0, result.err

    def list_nodes(self, server: Agent) -> set[str]:
        return {node["Node"] for node in self.get(server, "catalog/nodes")}

    def list_members(self, server: Agent) -> dict[str, int]:
        return {member["Name"]: member["Status"] for member in self.get(server, "agent/members")}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.mark.parametrize("is_named", [True, pytest.param(False, marks=pytest.mark.long)], ids=["named", "shared"])
def test_retired_client_does_not_return(site: Site, monkeypatch: pytest.MonkeyPatch, is_named: bool) -> None:
    first, host = fresh_address(), fresh_address()
    site.init(f"-client=app={host}" if is_named else f"-client=other={host}", first)
    server = site.start("s1", first).ready()
    site.init("-create-tokens")
    directory, name = (host, host) if is_named else ("client", "app")
    secret = read_setting(site.directory / directory / "secrets.hcl", "agent")
    (site.directory / directory / "notes.txt").write_text("mine")
    # The service has a token of its own, which stays valid.
    token = call(server, "PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "shop"}]}, token=site.token)[1]["SecretID"]
    client = site.start("app", directory, f'-hcl=service {{ name = "shop" port = 80 token = "{token}" }}')
    until(lambda: server.dns("shop.service.consul").rr, "the service")

    with monkeypatch.context() as patch:
        patch.setattr("discovery.cli.init.retirement._WAIT_SECONDS", 0.0)
        assert "is still running" in site.run(f"-retire={name}").err
    assert site.list_nodes(server) == {"s1"}
    client.kill()
    assert site.init(f"-retire={name}")["SavedFolder"] == (f"retired_1/{host}" if is_named else "")
    until(lambda: "app" not in site.list_members(server), "the removal of the member")
    assert site.init(f"-retire={name}")["Removed"] == []
    assert (site.directory / (f"retired_1/{host}" if is_named else "client") / "notes.txt").read_text() == "mine"

    assert site.init("-overwrite", first)["Created"] == []
    assert site.init("-create-tokens") == {"CreatedTokens": []}
    assert succeeds(server, "GET", "acl/token/self", secret) != is_named

    client.log_file.unlink()
    client.start()
    until(lambda: "member was retired" in server.log() and site.list_members(server).get("app") == 1, "the leader's refusal")
    until(lambda: REFUSAL in client.log() or (is_named and "ACL not found" in client.log()), "the rejection of the agent's sync")
    assert site.list_nodes(server) == {"s1"}
    assert not server.dns("shop.service.consul").rr


def test_forged_member_does_not_block_another_node(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    first = fresh_address()
    host = fresh_address()
    site.init(f"-client=stolen={host}", first)
    server = site.start("s1", first).ready()
    ids = {name: f"{number:08}-aaaa-4aaa-8aaa-aaaaaaaaaaaa" for number, name in enumerate(("stolen", "healthy"))}
    for name, node_id in ids.items():
        node = {"Node": name, "ID": node_id, "Address": host}
        assert call(server, "PUT", "catalog/register", node, token=site.token)[0] == 200
    tags = {"id": ids["healthy"].upper(), "role": "consul"}
    monkeypatch.setattr(Retirement, "_list_members", lambda _: [Member("stolen", host, 8301, tags, "failed")])

    policy = f"retired-node-{ids['stolen']}"
    assert policy in site.run(f"-retire={host}").out
    # Now only gossip has an ID for this name.
    tags["role"] = "node"
    assert site.init("-retire=stolen")["Policy"] == ""
    assert [each["Name"] for each in site.get(server, "acl/policies") if each["Name"].startswith("retired")] == [policy]


def test_tokens_that_can_write_the_node_are_deleted_or_reported(site: Site) -> None:
    first = fresh_address()
    site.init(first)
    server = site.start("s1", first).ready()

    def create(kind: str, **body: object) -> Any:
        return call(server, "PUT", f"acl/{kind}", body, token=site.token)[1]

    identities = [{"NodeName": "app", "Datacenter": "dc1"}]
    create("policy", Name="nodes", Rules='node_prefix "a" { policy = "write" }')
    create("role", Name="app", NodeIdentities=identities)
    own = create("token", TemplatedPolicies=[{"TemplateName": "builtin/node", "TemplateVariables": {"Name": "app"}}])
    unrelated = create("token", NodeIdentities=[{"NodeName": "other", "Datacenter": "dc1"}])
    shared = [
        create("token", Policies=[{"Name": "nodes"}]),
        create("token", Roles=[{"Name": "app"}]),
        create("token", NodeIdentities=identities, TemplatedPolicies=[{"TemplateName": "builtin/dns"}]),
    ]
    output = site.run("-retire=app").out
    assert not succeeds(server, "GET", "acl/token/self", own["SecretID"])
    assert unrelated["AccessorID"] not in output
    for token in shared:
        assert f"{token['AccessorID']} () can still write" in output


@pytest.mark.parametrize("name", ["", "client", "client/", "10.0.0.1"])
def test_shared_directory_and_last_server_are_refused(site: Site, name: str) -> None:
    site.init("10.0.0.1")
    before = sorted(site.directory.rglob("*"))
    result = site.run(f"-retire={name}")
    assert result.code == 1
    assert ("Add a server first" if name == "10.0.0.1" else "the directory of one machine") in result.err
    assert sorted(site.directory.rglob("*")) == before


@pytest.mark.long
def test_servers_are_retired_without_losing_the_majority(site: Site) -> None:
    hosts = [fresh_address() for _ in range(3)]
    site.init(*hosts)
    servers = [site.start(f"s{number}", host) for number, host in enumerate(hosts)]
    for server in servers:
        server.ready()

    def count_healthy_voters(server: Agent) -> int:
        health = json.loads(server.status_of("GET", f"/v1/operator/autopilot/health?token={site.token}")[2])
        return sum(each["Voter"] and each["Healthy"] for each in health["Servers"])

    until(lambda: count_healthy_voters(servers[0]) == 3, "three voters")
    (name,) = (peer["Node"] for peer in site.get(servers[0], "operator/raft/configuration")["Servers"] if peer["Leader"])
    leader = next(each for each in servers if each.name == name)
    dead, last = (each for each in servers if each is not leader)
    assert f"Use -retire={dead.address}" in site.run(f"-retire={dead.name}").err
    dead.kill()
    until(lambda: count_healthy_voters(last) == 2, "the failure")
    assert "not a quorum" in site.run(f"-retire={leader.address}").err
    site.init(f"-retire={dead.address}")
    site.init(f"-retire={leader.address}")
    assert leader.wait() == 0
    assert [peer["Node"] for peer in site.get(last, "operator/raft/configuration")["Servers"]] == [last.name]
    until(lambda: set(site.list_members(last)) == site.list_nodes(last) == {last.name}, "the removal of both")
    site.command(last, "keyring", "rotate")
    assert site.init("-overwrite", last.address)["Created"] == []
    for retired in (dead, leader):
        retired.log_file.unlink()
        retired.start()
    until(lambda: all("No installed keys could decrypt" in each.log() for each in (dead, leader)), "the failure to join")
    assert set(site.list_members(last)) == site.list_nodes(last) == {last.name}


@pytest.mark.long
def test_dead_client_of_a_secondary_datacenter_is_retired(site: Site) -> None:
    first, second, host = (fresh_address() for _ in range(3))
    site.init(first)
    primary = site.start("s1", first).ready()
    site.init("-dc=dc2", f"-client=app={host}", second)
    server, secret = site.start("s2", second).ready(), read_setting(site.directory / host / "secrets.hcl", "agent")
    client = site.start("app", host)
    until(lambda: succeeds(server, "GET", "acl/token/self", secret) and "app" in site.list_nodes(server), "the node")
    client.kill()
    assert site.init("-retire=app")["SavedFolder"] == f"retired_1/{host}"
    assert not any(succeeds(each, "GET", "acl/token/self", secret) for each in (primary, server))
    client.start()
    until(lambda: "member was retired" in server.log() and site.list_members(server).get("app") == 1, "the leader's refusal")
    assert site.list_nodes(server) == {"s2"}


def test_node_is_renamed(site: Site) -> None:
    site.init(first := fresh_address())
    server, client = site.start("s1", first).ready(), site.start("old", "client").ready()
    client.kill()
    client.name = "new"
    client.start()
    until(lambda: "new" in site.list_nodes(server), "the new name", timeout=120)
    site.command(server, "force-leave", "-prune", "old")
    until(lambda: set(site.list_members(server)) == site.list_nodes(server) == {"s1", "new"}, "the removal of the old name")
    assert "agent was renamed" in client.log()
    assert "delete the file node-id" not in client.log() + server.log()
