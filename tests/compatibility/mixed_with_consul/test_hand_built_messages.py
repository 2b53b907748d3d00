"""Messages of Consul 1.16.4, built by hand, because CI does not have that release."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import msgpack
import pytest

from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, FAILED, find_consul_release
from discovery.transport.rpc import consul_servers
from discovery.wire import consul_forms
from tests.framework.agents import Agent
from tests.framework.consul import run_agent
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.server_rig import client_member, start_cluster

from .messages import COMMON, READ, ROOT, call, change, exchange, pack, unpack

NO_TIME: Final = b"\x01" + bytes(12) + b"\xff\xff"
TIME: Final = bytes.fromhex("010000000edce5e80000000000ffff")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    acl = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" default = "{ROOT}" }} }}'
    with storing_protections(), run_agent(Agent(tmp_path_factory.mktemp("server"), "s", "-server", "-bootstrap", acl)) as agent:
        yield agent


def test_entry_without_name_is_written_read_and_deleted(server: Agent) -> None:
    query = {**READ, "Kind": "mesh", "Name": "mesh"}
    kind, meta = unpack(call(server, "ConfigEntry.Get", query))
    assert (kind, meta["KnownLeader"]) == ("", True)
    assert change(server, "mesh", {"TransparentProxy": {"MeshDestinationsOnly": True}, "TLS": None, "Hash": 0}) is True
    kind, entry, _ = unpack(call(server, "ConfigEntry.Get", query))
    assert (kind, entry["TransparentProxy"]) == ("mesh", {"MeshDestinationsOnly": True})
    assert change(server, "mesh", {"ModifyIndex": 1}, "delete-cas") == {"Deleted": False}
    assert change(server, "mesh", {"ModifyIndex": entry["ModifyIndex"]}, "delete-cas") == {"Deleted": True}
    count, kind, rest = unpack(call(server, "ConfigEntry.List", {**READ, "Kind": "jwt-provider"}))
    assert (count, kind, rest["Entries"]) == (0, "jwt-provider", [])


def test_central_configuration_has_the_form_of_the_request(server: Agent) -> None:
    assert change(server, "proxy-defaults", pack({"Name": "global", "Config": {"protocol": "http"}, "Protocol": ""})) is True
    upstreams = {"Defaults": {"Limits": {"MaxConnections": 0, "MaxPendingRequests": None}, "ConnectTimeoutMs": 0}}
    own = {"Name": "web", "UpstreamConfig": upstreams, "Meta": {"a": "b"}, "Mode": "direct", "MutualTLSMode": "strict"}
    assert change(server, "service-defaults", own) is True

    def resolve(**fields: object) -> Any:
        return unpack(call(server, "ConfigEntry.ResolveServiceConfig", {**READ, "Name": "web", **fields}))[0]

    name, config = {"ServiceName": {"Name": "db"}, "Peer": ""}, {"protocol": "http", "limits": {"max_connections": 0}}
    reply = resolve(UpstreamServiceNames=[name], MeshGateway={"Mode": "local"})
    assert (reply["ProxyConfig"], reply["Meta"], reply["Mode"]) == ({"protocol": "http"}, {"a": "b"}, "direct")
    assert reply["UpstreamConfigs"] == [{"Upstream": name, "Config": {**config, "mesh_gateway": {"Mode": "local"}}}]
    assert resolve(UpstreamIDs=[{"ID": "db"}])["UpstreamIDConfigs"] == [{"Upstream": {"ID": "db"}, "Config": config}]
    assert resolve(Upstreams=["db"])["UpstreamConfigs"] == {"db": config}
    policy = server.http("PUT", "/v1/acl/policy", {"Name": "web", "Rules": 'service "web" { policy = "read" }'})
    token = server.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
    assert resolve(UpstreamServiceNames=[name], Token=token["SecretID"])["UpstreamConfigs"] is None


def test_intention_is_written_and_read_by_its_names(server: Agent) -> None:
    names = {"SourceNS": "default", "SourceName": "a", "DestinationNS": "default", "DestinationName": "b"}
    assert call(server, "Intention.Get", {**READ, "Exact": names}) == "Intention not found"
    intention = {**names, "Action": "deny", "SourceType": "consul", "CreatedAt": NO_TIME, "UpdatedAt": NO_TIME, "Hash": None}
    assert call(server, "Intention.Apply", {**COMMON, "Op": "upsert", "Intention": intention}) == ""
    [found] = call(server, "Intention.Get", {**READ, "Exact": names})["Intentions"]
    assert (found["Action"], found["CreatedAt"]) == ("deny", NO_TIME)
    count, *entries, _ = unpack(call(server, "ConfigEntry.ListAll", {**READ, "Kinds": ["service-intentions"]}))
    assert entries[::2] == ["service-intentions"] * count
    assert [entry["Sources"][0]["Name"] for entry in entries[1::2] if entry["Name"] == "b"] == ["a"]


def test_matches_have_jwt_requirement(server: Agent) -> None:
    provider = {"Name": "p", "JSONWebKeySet": {"Remote": {"URI": "https://example.com/keys"}}}
    assert change(server, "jwt-provider", provider) is True
    try:
        sources = [{"Name": "a", "Action": "allow"}]
        entry = {"Name": "guarded", "Sources": sources, "JWT": {"Providers": [{"Name": "p"}]}}
        assert change(server, "service-intentions", entry) is True
        match = {"Type": "destination", "Entries": [{"Partition": "", "Namespace": "default", "Name": "guarded"}]}
        [[found]] = call(server, "Intention.Match", {**READ, "Match": match})["Matches"]
        assert (found["SourceName"], found["JWT"]["Providers"][0]["Name"]) == ("a", "p")
    finally:
        change(server, "service-intentions", {"Name": "guarded"}, "delete")
        change(server, "jwt-provider", provider, "delete")


@pytest.mark.parametrize(("release", "peers"), [("1.12.9", [""]), ("1.13.0", ["", "other"])])
async def test_sources_of_peers_go_only_to_releases_that_know_peers(tmp_path: Path, release: str, peers: list[str]) -> None:
    entry = {"Sources": [{"Name": "a", "Action": "allow"}, {"Name": "a", "Peer": "other", "Action": "deny"}]}
    match = {"Type": "destination", "Entries": [{"Namespace": "default", "Name": "db"}]}
    async with start_cluster(tmp_path, 1, connect_ca={}) as cluster:
        leader = await cluster.leader()
        await leader.call(CONFIG_ENTRY_APPLY, ConfigEntryRequest(op="upsert", kind="service-intentions", name="db", entry=entry))
        # Until gossip tells the release, neither reply is safe.
        assert "gossip lists no agent of Consul" in await exchange(leader.address, "Intention.Match", {**READ, "Match": match})
        cluster.pool.put(client_member("consul", build=release))
        [found] = (await exchange(leader.address, "Intention.Match", {**READ, "Match": match}))["Matches"]
    assert [each.get("SourcePeer", "") for each in found] == peers


@pytest.mark.parametrize("header", [{"Contains": "b"}, {"Exact": "b", "IgnoreCase": True}])
def test_match_with_a_newer_condition_on_a_header_is_a_denial(server: Agent, header: dict[str, Any]) -> None:
    assert change(server, "service-defaults", {"Name": "headers", "Protocol": "http"}) is True
    sources = [
        {"Name": name, "Permissions": [{"Action": "allow", "HTTP": {"Header": [{"Name": "a", **condition}]}}]}
        for name, condition in (("newer", header), ("older", {"Exact": "b"}))
    ]
    assert change(server, "service-intentions", {"Name": "headers", "Sources": sources}) is True
    match = {"Type": "destination", "Entries": [{"Namespace": "default", "Name": "headers"}]}
    [found] = call(server, "Intention.Match", {**READ, "Match": match})["Matches"]
    assert [(each.get("Action", ""), bool(each.get("Permissions"))) for each in found] == [("deny", False), ("", True)]


def test_caller_has_the_oldest_release_that_it_may_run() -> None:
    agents = [("a", "1.16.4:ab12", ALIVE), ("b", "1.15.2", ALIVE), ("b", "1.20.1", ALIVE), ("c", "1.8.7", FAILED)]
    members: list[Any] = [SimpleNamespace(address=host, tags={"build": build}, status=status) for host, build, status in agents]
    members.append(SimpleNamespace(address="d", tags={"build": "1.16.4:", CAPABILITIES_TAG: ""}, status=ALIVE))
    assert [find_consul_release(members, host) for host in "abcd"] == [(1, 16, 4), (1, 15, 2), (1, 8, 7), (1, 15, 2)]
    assert find_consul_release(members[-1:], "d") is None


def test_wildcard_intention_matches_with_token_of_one_service(server: Agent) -> None:
    policy = server.http("PUT", "/v1/acl/policy", {"Name": "api", "Rules": 'service "api" { policy = "write" }'})
    token = server.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    assert change(server, "service-intentions", {"Name": "*", "Sources": [{"Name": "*", "Action": "deny"}]}) is True
    try:
        match = {"Type": "destination", "Entries": [{"Namespace": "default", "Name": "api"}]}
        [[found]] = call(server, "Intention.Match", {**READ, "Token": token, "Match": match})["Matches"]
        assert found["Action"] == "deny"
    finally:
        change(server, "service-intentions", {"Name": "*"}, "delete")


def test_operator_reads_and_expanded_token(server: Agent) -> None:
    [state] = call(server, "Operator.AutopilotState", READ)["Servers"].values()
    assert (state["Server"]["Name"], state["Server"]["IsLeader"], state["State"]) == ("s", True, "leader")
    assert (state["Stats"]["LastContact"], len(state["Health"]["StableSince"])) == (0, 15)
    assert call(server, "Operator.Usage", {**READ, "Global": True})["Usage"]["dc1"]["Nodes"] == 1
    assert "was not found" in call(server, "Operator.TransferLeader", {**COMMON, "ID": "x"})
    reply = call(server, "ACL.TokenRead", {**READ, "TokenID": ROOT, "TokenIDType": "secret", "Expanded": True})
    assert (reply["Token"]["SecretID"], reply["ExpandedPolicies"][0]["Name"]) == (ROOT, "global-management")


def test_list_of_tokens_has_secrets_only_for_a_writer(server: Agent) -> None:
    policy = server.http("PUT", "/v1/acl/policy", {"Name": "auditor", "Rules": 'acl = "read"'})
    reader = server.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]

    def list_secrets(token: str) -> set[str]:
        request = {**READ, "Token": token, "IncludeLocal": True, "IncludeGlobal": True}
        return {each.get("SecretID", "") for each in call(server, "ACL.TokenList", request)["Tokens"]}

    assert list_secrets(ROOT) == {each["SecretID"] for each in server.http("GET", "/v1/acl/tokens")} > {ROOT, reader}
    assert list_secrets(reader) == {"<hidden>"}


@pytest.mark.parametrize(
    "blob",
    [
        b"",
        pack("mesh"),
        pack(1, {}),
        pack("mesh", []),
        pack("mesh", {"Entry": 5}),
        pack("mesh", {"Entry": {1: 2}}),
        pack("mesh", {"Entry": {"Name": []}}),
        pack("mesh", {"Entry": {"CreatedAt": "x"}}),
        pack("proxy-defaults", {"Entry": b"\xc1"}),
        pack("proxy-defaults", {"Entry": pack({"Config": {"a": msgpack.ExtType(1, b"")}})}),
        pack("proxy-defaults", {"Entry": b"\x81\xa6Config" + b"\x91" * 500 + b"\x01"}),
    ],
    ids=lambda blob: blob[:24].hex(),
)
def test_malformed_blob_is_refused(server: Agent, blob: bytes) -> None:
    assert call(server, "ConfigEntry.Apply", blob).startswith("codec.decoder: ")


async def test_replies_of_newer_servers_are_read() -> None:
    state = {
        "Server": {"ID": "1", "Name": "s", "NodeStatus": "alive", "Meta": None},
        "State": "voter",
        "Stats": {"LastContact": 2_000_000, "LastTerm": 2},
        "Health": {"Healthy": True, "StableSince": TIME},
    }
    replies = {
        "Operator.AutopilotState": {"Servers": {"1": state}},
        "Operator.Usage": {"Index": 4, "Usage": {"dc1": {"Nodes": 3}}},
    }

    async def send(name: str, _request: object) -> bytes:
        return pack(replies[name])

    async def read(method: methods.Method[Any, Any]) -> Any:
        return consul_forms.to_record(await consul_servers.CALLS[method](send, COMMON), method.reply_type)

    found = (await read(methods.OPERATOR_AUTOPILOT_STATE)).servers["1"]
    assert (found.name, found.status, found.last_contact, found.healthy) == ("s", "voter", "2ms", True)
    assert found.stable_since == "2023-11-14T22:13:20Z"
    usage = await read(methods.INTERNAL_USAGE)
    assert (usage.index, usage.usage.nodes) == (4, 3)
