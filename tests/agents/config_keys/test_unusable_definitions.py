"""A name that DNS cannot express, and a check that can never pass, are accepted with a warning wherever they are entered."""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.waiting import until

SERVICE, CHECK, CATALOG = "/v1/agent/service/register", "/v1/agent/check/register", "/v1/catalog/register"
NODE = {"Node": "ext", "Address": "10.0.0.1", "NodeMeta": {"external-node": "true"}}
NO_LOOKUP, NO_PASS = "cannot be looked up in DNS", "can never pass"
UNUSABLE_TARGETS: Sequence[Mapping[str, object]] = [
    *(
        {"HTTP": url}
        for url in ("localhost:9001/", "/health", "ftp://a/", "http://", "http://a:x/", "http://a:70000", "http://a..b")
    ),
    {"HTTP": "http://a/100%"},
    {"HTTP": "http://a/", "Method": "GET /"},
    {"HTTP": "http://a/", "Header": {"X Y": ["z"]}},
    *({kind: each} for kind in ("TCP", "UDP", "GRPC", "H2PING") for each in ("a", "a:", "http://a:1", "::1:80", "a:0", "a b:1")),
    {"TCP": "a:80/health"},
    {"TCP": "a:" + "9" * 100},
]
USABLE_TARGETS: Sequence[Mapping[str, object]] = [
    *({"HTTP": url} for url in ("HTTP://a", "https://user:secret@[::1]:1/a?b", "http://:1/")),
    *({kind: each} for kind in ("TCP", "UDP", "GRPC", "H2PING") for each in ("a_b.c:1", ":1", "[::1]:65535", "a:ssh")),
    {"GRPC": "a:1/my.Service"},
]


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("unusable"), "node", "-dev") as started:
        yield started


def write(agent: Agent, path: str, body: object, method: str = "PUT") -> str:
    return agent.exchange(method, path, body)[1].get("X-Discovery-Warning", "")


def write_service(agent: Agent, name: str, *tags: str) -> list[str]:
    """Return the warning of each way to register a service."""
    service = {"ID": "id", "Service": name, "Tags": tags}
    return [
        write(agent, SERVICE, {"ID": "id", "Name": name, "Tags": tags}),
        write(agent, CATALOG, {**NODE, "Service": service}),
        write(agent, "/v1/txn", [{"Service": {"Verb": "set", "Node": "ext", "Service": service}}]),
    ]


def write_check(agent: Agent, target: Mapping[str, object]) -> list[str]:
    """Return the warning of each way to register a check. None of them runs."""
    own = {**target, "Name": "c", "Interval": "1h", "InitialDelay": "1000h"}
    stored = {"Node": "ext", "CheckID": "c", "Name": "c", "Definition": {**target, "Interval": "1h"}}
    return [
        write(agent, CHECK, own),
        write(agent, SERVICE, {"Name": "web", "Check": own}),
        write(agent, CATALOG, {**NODE, "Check": stored}),
        write(agent, "/v1/txn", [{"Check": {"Verb": "set", "Check": stored}}]),
    ]


def test_service_names_and_tags_that_dns_cannot_express_get_a_warning(agent: Agent) -> None:
    for names in (["api.v2"], ["a" * 64], ["my api"], ["web", "a" * 64], ["web", "v1."], ["web", "admin.port"]):
        assert all(NO_LOOKUP in each for each in write_service(agent, *names)), names
    for names in (["My_api-2"], ["a" * 63], ["web", "v1.2", "traefik.enable=true", "urlprefix-/", ""]):
        assert not any(write_service(agent, *names)), names


def test_address_that_is_neither_an_ip_address_nor_a_host_name_gets_a_warning(agent: Agent) -> None:
    unusable = ("10.0.0.256", "192.168.1.1.1.300", "10.1", "10.0.0.5:80", "[::1]", "http://a/b", "a b", "a..b")
    for address in (*unusable, "10.0.0.5", "fe80::1%eth0", "localhost", "1.db_a.example.org."):
        service = {"ID": "id", "Service": "web", "Address": address}
        warnings = [
            write(agent, SERVICE, {"Name": "web", "Address": address}),
            write(agent, SERVICE, {"Name": "web", "TaggedAddresses": {"wan": {"Address": address}}}),
            write(agent, CATALOG, {**NODE, "Service": service}),
            write(agent, "/v1/txn", [{"Service": {"Verb": "set", "Node": "ext", "Service": service}}]),
            write(agent, CATALOG, {"Node": "other", "Address": address}),
            write(agent, "/v1/txn", [{"Node": {"Verb": "set", "Node": {"Node": "other", "Address": address}}}]),
        ]
        assert {"neither an IP address" in each for each in warnings} == {address in unusable}, address
    assert "10.0.0.256' is neither" in agent.log()


def test_names_of_nodes_and_queries_that_dns_cannot_express_get_a_warning(agent: Agent) -> None:
    for name, is_usable in (("db.example.org", True), ("db 1", False), ("db..1", False), ("a" * 64, False)):
        node = {"Node": name, "Address": "10.0.0.2"}
        for warning in (
            write(agent, CATALOG, node),
            write(agent, "/v1/txn", [{"Node": {"Verb": "set", "Node": node}}]),
            write(agent, "/v1/query", {"Name": name, "Service": {"Service": "web"}}, "POST"),
        ):
            assert (NO_LOOKUP not in warning) == is_usable, name


def test_checks_that_can_never_pass_get_a_warning(agent: Agent) -> None:
    for target in UNUSABLE_TARGETS:
        assert all(NO_PASS in each for each in write_check(agent, target)), target
    for target in USABLE_TARGETS:
        assert not any(write_check(agent, target)), target


def test_file_gets_the_warnings_from_validate_the_log_and_services_register(tmp_path: Path) -> None:
    file = tmp_path / "api.json"
    check = {"http": "user:hunter2@localhost:9001/", "interval": "1h", "initial_delay": "1000h"}
    file.write_text(json.dumps({"service": {"name": "payments-api.v2", "check": check}}))
    with run_agent(tmp_path, "file", "-dev", f"-config-file={file}") as agent:
        address = f"{agent.address}:{HTTP_PORT}"
        assert "payments-api.v2" in agent.http("GET", "/v1/agent/services")
        texts = [agent.log()]
        for words in (("validate", "-partial"), ("services", "register")):
            result = command_line.run_in_process(*words, str(file), address=address, variables={})
            assert result.code == 0
            texts.append(result.err)
        until(lambda: agent.log().count("a part of a registration cannot work") == 2, "the log of the registration")
    for text in texts:
        assert f"'payments-api.v2' {NO_LOOKUP}: it has a dot" in text
        assert f"{NO_PASS}: the URL must begin with http://" in text
        assert "hunter2" not in text
