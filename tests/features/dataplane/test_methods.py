"""Messages and statuses of the servers' gRPC methods. `tests/agents/acl/test_grpc_access.py` has their access rules."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
from dnslib import RCODE

from discovery.features.dataplane.calls import MAX_FIELDS, MAX_REQUEST_BYTES
from discovery.features.dataplane.servers import TOKEN_CHECK_SECONDS
from discovery.model.server_members import ALIVE
from discovery.wire.grpc import Status
from tests.features.login.providers import Signer
from tests.features.login.sso import ACL, ROOT
from tests.framework.agents import Agent, BackEnd, Cluster, current_back_end, run_agent, running
from tests.framework.operations.protobuf_fields import Field, Message, encode_map, encode_struct
from tests.framework.virtual.agents import VirtualBackEnd, run_virtual_agents
from tests.framework.waiting import until

from .client import (
    BOOTSTRAP,
    FEATURES,
    LOGIN,
    LOGOUT,
    QUERY,
    SIGNER,
    TCP,
    WATCH_SERVERS,
    OpenCall,
    add_auth_method,
    build_query,
    call,
    list_addresses,
    log_in,
    look_up,
)

PORT: Final = "-grpc-port=8502"
NODE_ID: Final = "0d6e3a52-91c4-4f0b-8a77-5b2e9c1d4f38"
SIDECAR: Final = {"Kind": "connect-proxy", "Service": "web-sidecar-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "web"}}
PROXY: Final[dict[int, Field]] = {2: "pods", 3: "web-sidecar-proxy"}


@pytest.fixture(scope="module", autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the client of these tests works only in virtual time."""
    with run_virtual_agents(0) as virtual:
        yield virtual


def manage(agent: Agent, verb: str, path: str, body: object = None) -> Any:
    return agent.http(verb, f"/v1/{path}?token={ROOT}", body)


def register(agent: Agent, service: object) -> None:
    manage(agent, "PUT", "catalog/register", {"ID": NODE_ID, "Node": "pods", "Address": "10.0.0.1", "Service": service})


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    dns_token = f'-hcl=acl {{ tokens {{ dns = "{ROOT}" }} }}'
    with run_agent(tmp_path_factory.mktemp("dataplane"), "dev", "-dev", PORT, ACL, dns_token) as agent:
        add_auth_method(agent)
        for service in (SIDECAR, {"Service": "web"}, {"Kind": "terminating-gateway", "Service": "exit", "Port": 1}):
            register(agent, service)
        defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"a": "b"}, "AccessLogs": {"Enabled": True}}
        manage(agent, "PUT", "config", defaults)
        yield agent
        assert "Traceback" not in agent.log()


def test_calls_of_a_dataplane_from_login_to_logout(agent: Agent) -> None:
    request: dict[int, Field] = {1: "pods", 2: SIGNER.sign(user="web"), 3: encode_map({"pod": "a"}), 4: "default"}
    token = Message(call(agent, LOGIN, request).messages[0].get_bytes(1))
    assert manage(agent, "GET", f"acl/token/{token.get_text(1)}")["Description"] == 'token created via login: {"pod":"a"}'
    secret = token.get_text(2)
    features = map(Message, call(agent, FEATURES, token=secret).messages[0].get_repeated(1))
    assert [(each.get_integer(1), each.get_integer(2)) for each in features] == [(1, 1), (3, 1)]
    assert list_addresses(call(agent, WATCH_SERVERS, token=secret).messages[0]) == [agent.address]
    assert call(agent, BOOTSTRAP, PROXY, secret).status is Status.OK
    assert [str(each.rdata) for each in look_up(agent, "web.service.consul", secret).rr] == ["10.0.0.1"]
    assert call(agent, LOGOUT, {1: secret}).status is Status.OK
    assert call(agent, FEATURES, token=secret).status is Status.UNAUTHENTICATED


@pytest.mark.parametrize(
    ("fields", "kind", "name"),
    [(PROXY, 2, "web"), ({1: NODE_ID, 6: "web-sidecar-proxy"}, 2, "web"), ({2: "PODS", 3: "exit", 4: "default"}, 4, "exit")],
)
def test_bootstrap_has_the_central_settings(agent: Agent, fields: dict[int, Field], kind: int, name: str) -> None:
    (params,) = call(agent, BOOTSTRAP, fields, ROOT).messages
    texts = [params.get_text(number) for number in (2, 3, 4, 5, 7, 8, 10)]
    assert (params.get_integer(1), texts) == (kind, [name, "default", "default", "dc1", NODE_ID, "pods", name])
    assert params.get_bytes(6) == encode_struct({"a": "b"})
    assert [json.loads(log)["typed_config"]["@type"].rpartition(".")[2] for log in params.get_repeated(9)] == ["StdoutAccessLog"]


def test_bootstrap_prefers_the_new_proxy_id_field_to_the_old_one(agent: Agent) -> None:
    (params,) = call(agent, BOOTSTRAP, PROXY | {6: "exit"}, ROOT).messages
    assert params.get_text(10) == "exit"


def test_bootstrap_prefers_the_registered_settings_to_the_central_ones(agent: Agent) -> None:
    register(agent, SIDECAR | {"ID": "own", "Proxy": {"DestinationServiceName": "web", "Config": {"a": "own"}}})
    (params,) = call(agent, BOOTSTRAP, PROXY | {3: "own"}, ROOT).messages
    assert params.get_bytes(6) == encode_struct({"a": "own"})


def test_bootstrap_adds_the_central_settings_to_other_registered_ones(agent: Agent) -> None:
    register(agent, SIDECAR | {"ID": "other", "Proxy": {"DestinationServiceName": "web", "Config": {"c": "own"}}})
    (params,) = call(agent, BOOTSTRAP, PROXY | {3: "other"}, ROOT).messages
    assert params.get_bytes(6) == encode_struct({"a": "b", "c": "own"})


def test_forbidden_proxy_looks_like_a_missing_one(agent: Agent) -> None:
    request: dict[int, Field] = {2: "pods", 3: "hidden"}
    missing = call(agent, BOOTSTRAP, request)
    register(agent, SIDECAR | {"ID": "hidden"})
    assert missing.status is Status.NOT_FOUND
    assert call(agent, BOOTSTRAP, request) == missing


@pytest.mark.parametrize(
    ("path", "fields", "status", "text"),
    [
        (LOGIN, {1: "other", 2: "a"}, Status.INVALID_ARGUMENT, "not found"),
        (LOGIN, {1: "pods", 2: "a"}, Status.UNAUTHENTICATED, "not a JWT"),
        (LOGIN, {1: "pods", 4: "team"}, Status.INVALID_ARGUMENT, "the namespace is 'team'"),
        (LOGIN, {1: "pods", 3: encode_map({"a": "b" * 2000})}, Status.INVALID_ARGUMENT, "Meta has"),
        (LOGIN, {1: "pods", 6: "dc9"}, Status.UNAVAILABLE, "No path to datacenter"),
        (LOGIN, {1: b"\xff"}, Status.INVALID_ARGUMENT, "not UTF-8"),
        (LOGIN, {3: [b""] * (MAX_FIELDS + 1)}, Status.INVALID_ARGUMENT, "too many fields"),
        (LOGIN, {2: "a" * MAX_REQUEST_BYTES}, Status.INVALID_ARGUMENT, "expected at most"),
        (LOGIN, {1: "pods", 5: "team"}, Status.INVALID_ARGUMENT, "the partition is 'team'"),
        (BOOTSTRAP, PROXY | {5: "team"}, Status.INVALID_ARGUMENT, "the namespace is 'team'"),
        (BOOTSTRAP, {3: "web"}, Status.INVALID_ARGUMENT, "names no node"),
        (BOOTSTRAP, {2: "other", 3: "web"}, Status.NOT_FOUND, "has no service"),
        (BOOTSTRAP, PROXY | {4: "team"}, Status.INVALID_ARGUMENT, "the partition is 'team'"),
        (QUERY, build_query("a", 0), Status.INVALID_ARGUMENT, "the protocol is 0"),
        (QUERY, {1: b"a", 2: TCP}, Status.INVALID_ARGUMENT, "not a DNS query"),
    ],
)
def test_error_gets_its_status(agent: Agent, path: str, fields: dict[int, Field], status: Status, text: str) -> None:
    outcome = call(agent, path, fields, ROOT)
    assert (outcome.status, text in outcome.text) == (status, True), outcome


def test_dns_shares_no_answers_between_tokens_or_with_its_port(agent: Agent) -> None:
    for _ in range(2):
        assert not look_up(agent, "web.service.consul").rr
        assert agent.dns("web.service.consul").rr
        assert look_up(agent, "web.service.consul", ROOT).rr


def test_dns_has_the_limits_of_its_port(agent: Agent) -> None:
    for number in range(5):
        register(agent, {"Service": "many", "ID": f"many{number}", "Address": f"10.1.0.{number}"})
    over_udp = look_up(agent, "many.service.consul", ROOT)
    assert len(over_udp.rr) == len(agent.dns("many.service.consul").rr) < 5
    assert len(look_up(agent, "many.service.consul", ROOT, TCP).rr) == 5
    assert look_up(agent, "example.org", ROOT).header.rcode == RCODE.REFUSED


@pytest.mark.long
def test_watch_survives_pings_and_ends_when_its_token_expires(agent: Agent) -> None:
    secret = manage(agent, "PUT", "acl/token", {"ExpirationTTL": "130s"})["SecretID"]
    with closing(OpenCall(agent, WATCH_SERVERS, token=secret)) as watch:
        for _ in range(4):
            watch.connection.ping()
            status, _, messages = watch.read(30)
            assert (status, len(messages), watch.connection.is_closed) == (None, 1, False)
        assert watch.read(TOKEN_CHECK_SECONDS + 1).status is Status.UNAUTHENTICATED


def test_without_acls_only_login_and_logout_fail_and_requests_have_a_rate(tmp_path: Path) -> None:
    limits = '-hcl=limits { request_limits { mode = "enforcing" read_rate = 1 write_rate = 100 } }'
    with run_agent(tmp_path, "dev", "-dev", PORT, limits) as agent:
        assert call(agent, LOGIN, {1: "pods"}).status is call(agent, LOGOUT).status is Status.FAILED_PRECONDITION
        current_back_end().sleep(10)
        assert call(agent, WATCH_SERVERS).messages
        assert {call(agent, FEATURES).status for _ in range(15)} == {Status.OK, Status.RESOURCE_EXHAUSTED}
        assert look_up(agent, "consul.service.consul").rr


def test_follower_that_lags_or_loses_other_servers(tmp_path: Path, back_end: VirtualBackEnd) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=(ACL, PORT))) as cluster:
        leader, (follower, other) = cluster.leader(), cluster.followers()
        add_auth_method(leader)
        assert call(cluster.clients[0], FEATURES, token=ROOT).status is Status.UNIMPLEMENTED
        # The reason for a rejection must survive the way from the leader.
        for bearer, status in ((Signer().sign(), Status.UNAUTHENTICATED), (SIGNER.sign(user="db"), Status.PERMISSION_DENIED)):
            assert call(follower, LOGIN, {1: "pods", 2: bearer}).status is status

        back_end.links.delay(leader, follower, 0.3, both_ways=False)
        secret = log_in(leader)
        assert call(follower, FEATURES, token=secret).status is Status.OK
        register(leader, SIDECAR)
        assert call(follower, BOOTSTRAP, PROXY, secret).status is Status.OK

        with closing(OpenCall(follower, WATCH_SERVERS, token=secret)) as watch:
            watch.wait()
            other.kill()
            until(lambda: len(watch.read().messages) > 1, "a second list", 60)
            assert list(map(list_addresses, watch.read().messages)) == [
                sorted(each.address for each in servers) for servers in (cluster.servers, (leader, follower))
            ]
        leader.kill()
        assert call(follower, BOOTSTRAP, PROXY, secret).status is Status.OK
        assert call(follower, BOOTSTRAP, {2: "pods", 3: "new"}, secret).status is Status.UNAVAILABLE
        assert call(follower, FEATURES, token="new").status is Status.UNAVAILABLE


def test_watch_after_the_last_stream_has_closed_gets_current_servers(tmp_path: Path, back_end: VirtualBackEnd) -> None:
    with running(Cluster(tmp_path, 3, flags=(PORT,))) as cluster:
        leader = cluster.leader()
        assert len(list_addresses(call(leader, WATCH_SERVERS).messages[0])) == 3
        # The task that compares the lists exits at its next tick.
        back_end.sleep(5)
        with closing(OpenCall(leader, WATCH_SERVERS)) as watch:
            watch.wait()
            cluster.followers()[0].kill()
            until(lambda: len(list_addresses(watch.read().messages[-1])) == 2, "a list without the dead server", 60)


def test_server_that_is_cut_off_still_lists_the_others(tmp_path: Path, back_end: VirtualBackEnd) -> None:
    with running(Cluster(tmp_path, 3, flags=(PORT,))) as cluster:
        alone, *others = cluster.servers
        back_end.links.cut([alone], others)
        until(lambda: [each["Status"] for each in alone.http("GET", "/v1/agent/members")].count(ALIVE) == 1, "two failures", 90)
        addresses = sorted(each.address for each in cluster.servers)
        assert list_addresses(call(alone, WATCH_SERVERS).messages[0]) == addresses
        # After a restart, its gossip does not know the others at all.
        alone.kill()
        alone.start()
        until(lambda: alone.http("GET", "/v1/agent/members"), "the restart")
        assert list_addresses(until(lambda: call(alone, WATCH_SERVERS).messages, "the gRPC port")[0]) == addresses


def test_secondary_datacenter_forwards_logins_and_lists_wan_addresses(tmp_path: Path) -> None:
    common = ("-server", "-bootstrap", PORT, ACL, '-hcl=primary_datacenter = "dc1"')
    with run_agent(tmp_path, "primary", *common) as primary:
        add_auth_method(primary, TokenLocality="global")
        flags = ("-datacenter=dc2", f"-retry-join-wan={primary.address}")
        with run_agent(tmp_path, "secondary", *common, *flags) as secondary:
            until(lambda: call(secondary, FEATURES, token=ROOT).status is Status.OK, "the way to the primary datacenter")
            secret = log_in(secondary, "dc1")
            assert call(secondary, FEATURES, token=secret).status is Status.OK
            node = {name: manage(primary, "GET", "catalog/node/primary")["Node"][name] for name in ("ID", "Node", "Address")}
            manage(primary, "PUT", "catalog/register", node | {"TaggedAddresses": {"wan": "198.51.100.1"}})
            lists = [list_addresses(call(primary, WATCH_SERVERS, {1: wan}, secret).messages[0]) for wan in (False, True)]
            assert lists == [[primary.address], ["198.51.100.1"]]
            assert call(secondary, LOGOUT, {1: secret, 2: "dc1"}).status is Status.OK
            assert call(primary, FEATURES, token=secret).status is Status.UNAUTHENTICATED


def test_audit_log_records_each_login_and_logout(tmp_path: Path) -> None:
    audit = f'-hcl=audit {{ enabled = true sink "file" {{ path = "{tmp_path}/audit/audit.json" }} }}'

    def read_records() -> list[Any]:
        lines = [line for file in (tmp_path / "audit").iterdir() for line in file.read_text().splitlines()]
        return [json.loads(line)["payload"] for line in lines if "GRPCEvent" in line]

    with run_agent(tmp_path, "audited", "-dev", PORT, ACL, audit) as agent:
        bearer = add_auth_method(agent)
        token = Message(call(agent, LOGIN, {1: "pods", 2: bearer}).messages[0].get_bytes(1))
        accessor = token.get_text(1)
        secret = token.get_text(2)
        cases: list[tuple[str, dict[int, Field], str, str]] = [
            (LOGOUT, {1: secret}, "OK", accessor),
            (LOGOUT, {1: secret}, "OK", ""),
            (LOGOUT, {}, "INVALID_ARGUMENT", ""),
            (LOGIN, {1: "pods", 2: "a"}, "UNAUTHENTICATED", ""),
            (LOGIN, {1: "pods", 2: SIGNER.sign(user="other")}, "PERMISSION_DENIED", ""),
            (LOGIN, {1: b"\xff"}, "INVALID_ARGUMENT", ""),
            (LOGIN, {2: "a" * MAX_REQUEST_BYTES}, "INVALID_ARGUMENT", ""),
        ]
        expected = [(LOGIN, "OK", accessor)]
        for path, fields, status, recorded_accessor in cases:
            assert call(agent, path, fields).status is Status[status]
            expected.append((path, status, recorded_accessor))
        with (
            mock.patch("discovery.features.dataplane.methods.identify", mock.Mock(return_value=asyncio.Event().wait())),
            closing(OpenCall(agent, LOGOUT, {1: secret})) as abandoned,
        ):
            assert abandoned.read().status is None
        expected.append((LOGOUT, "CANCELLED", ""))
        until(lambda: len(read_records()) >= len(expected), "the record of the abandoned call")
    records = read_records()
    assert [
        (each["request"]["endpoint"], each["response"]["status"], each["auth"]["accessor_id"]) for each in records
    ] == expected
    assert all(each["request"]["remote_addr"] for each in records)
    assert not any(text in json.dumps(records) for text in (secret, bearer))
