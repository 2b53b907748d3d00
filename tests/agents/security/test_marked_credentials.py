"""In a cluster of `init`, a token finds a credential only where it could have written it.

Each credential has a mark that names its owner. Every token reads every route of the API, on a server and on a client agent.
The routes come from the schema, so a new one is covered.
"""

import json
import re
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest

from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.command_line import run
from tests.framework.operations.init_command import create_agent, init
from tests.framework.waiting import until
from tests.unit.http.conftest import ROUTES

MARK = re.compile(r"mArK[a-z]+")
OF_SERVICE, OF_NODE, OF_AGENT = "mArKservice", "mArKnode", "mArKagent"
MAY_WRITE = {
    "management": {OF_SERVICE, OF_NODE},
    "db": {OF_SERVICE},
    "agent": {OF_NODE},
    "node": set(),
    "dns": set(),
    "metrics": set(),
    "web": set(),
    "anonymous": set(),
}
"""Marks in the catalog that each token may write. What is in an agent's files is never shown, so no token has `OF_AGENT`."""
STREAMS = ("/v1/agent/metrics/stream", "/v1/agent/monitor", "/v1/events/stream")
SUBPATHS = ("db", "db-1", "local", "any", "lent", "service:local")
SELECTORS = ("service=db&name=db",)
CACHED = ("stale&cached", "stale&index=1&wait=1ms")
"""The last one makes a client agent answer from a view."""
FILTERS = {
    "health/service/db": "Checks.",
    "health/state/any": "",
    "health/checks/db": "",
    "health/node/db-1": "",
    "internal/ui/nodes": "Checks.",
}
VISIBLE = 'Output contains "/health"'


class Fleet(NamedTuple):
    directory: Path
    server: Agent
    client: Agent
    tokens: dict[str, str]
    configured: set[str]
    """Tokens and the gossip key."""

    def call(self, method: str, path: str, body: object = None, token: str = "management") -> Any:
        return self.server.http(method, f"/v1/{path}?token={self.tokens[token]}", body)


def define_http(mark: str) -> dict[str, Any]:
    url = f"http://{mark}:{mark}@127.0.0.1:1/health?k={mark}&{mark}#{mark}"
    return {"HTTP": url, "Method": "POST", "Header": {"X-Key": [mark]}, "Body": mark, "Interval": "1s"}


def write_site_file(directory: Path, **settings: object) -> None:
    command = ["/bin/false", "-u", OF_AGENT]
    http = {name.lower(): value for name, value in define_http(OF_AGENT).items()}
    handler = {"path": http["http"], "header": http["header"]}
    document = {
        "log_level": "debug",
        "check_update_interval": "0s",
        "enable_local_script_checks": True,
        "services": [{"name": "local", "check": http}],
        "checks": [{"name": "http", **http}, {"name": "script", "args": command, "interval": "1h"}],
        "watches": [
            {"type": "nodes", "args": command},
            {"type": "nodes", "handler": " ".join(command)},
            {"type": "nodes", "handler_type": "http", "http_handler_config": handler},
        ],
    }
    (directory / "site.json").write_text(json.dumps(document | settings))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    directory, host, web = tmp_path_factory.mktemp("marks"), fresh_address(), fresh_address()
    init(directory, f"-client={web}", host)
    record = json.loads((directory / "cluster.json").read_text())
    tokens = {**record["tokens"], "anonymous": ""}
    files = "".join(file.read_text() for file in directory.glob("*/secrets.hcl"))
    configured = set(re.findall(r'"([0-9a-f-]{36}|[\w+/]{43}=)"', files))
    assert len(configured) >= 4
    write_site_file(directory / host, backup={"args": ["/bin/sh", "-c", f"false -u backup:{OF_AGENT}"]})
    write_site_file(directory / web, enable_external_checks=True, external_checks_allow_local=["127.0.0.0/8"])
    with ExitStack() as stack:
        server, client = create_agent(directory, "s1", host), create_agent(directory, "c1", web)
        stack.callback(server.kill)
        stack.callback(client.kill)
        found = Fleet(directory, server.start().ready(), client, tokens, configured)
        until(lambda: found.call("GET", "acl/token/self", token="metrics"), "the tokens")
        for name in ("db", "web"):
            tokens[name] = found.call("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": name}]})["SecretID"]
        tokens["node"] = found.call("PUT", "acl/token", {"NodeIdentities": [{"NodeName": "c1", "Datacenter": "dc1"}]})["SecretID"]
        own = {"agent": tokens["management"], "config_file_service_registration": tokens["management"]}
        (directory / web / "token.json").write_text(json.dumps({"acl": {"tokens": own}}))
        client.start().ready()
        register(found)
        found.call("PUT", "catalog/register", {"Node": "db-1", "SkipNodeUpdate": True, "Service": PROXY})
        found.call("POST", "query", {"Name": "db", "Service": {"Service": "db", "IgnoreCheckIDs": list(CHECKS)}})
        lent = {"Name": "lent", "Token": tokens["management"], "Service": {"Service": "db", "IgnoreCheckIDs": list(CHECKS)}}
        found.call("POST", "query", lent)

        def have_failed(path: str) -> bool:
            checks = [each for each in found.call("GET", path) if each["Type"] == "http"]
            return bool(checks) and all("127.0.0.1:1/health" in each["Output"] for each in checks)

        until(lambda: have_failed("health/node/db-1") and have_failed("health/node/c1"), "the results of the checks", 60)
        yield found


PROXY = {"Service": "db-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "db"}}
CHECKS = {
    "http": {"ServiceID": "db", "Definition": define_http(OF_SERVICE)},
    "script": {"ServiceID": "db", "Definition": {"ScriptArgs": ["/bin/check", OF_SERVICE]}},
    "node": {"Definition": define_http(OF_NODE)},
}


def register(fleet: Fleet) -> None:
    checks = [{"Name": name, "Status": "passing", **fields} for name, fields in CHECKS.items()]
    # As consul-esm writes it.
    checks[0]["Output"] = f"HTTP POST {define_http(OF_SERVICE)['HTTP']}: 200 OK"
    node = {"Node": "db-1", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}}
    fleet.call("PUT", "catalog/register", {**node, "Service": {"Service": "db"}, "Checks": checks})


def list_reads() -> Iterator[str]:
    for route in ROUTES:
        if "GET" in route.methods and route.path not in STREAMS and not route.path.startswith(("/debug/", "/v1/openapi")):
            for name in SUBPATHS if route.path.endswith("/") else ("",):
                queries = CACHED if route.path.startswith(("/v1/health/", "/v1/query/")) else () if name else SELECTORS
                yield from (f"{route.path}{name}{route.suffix}?{query}" for query in ("", *queries))


def read_all(agent: Agent, token: str, paths: list[str]) -> dict[str, str]:
    texts = {}
    with closing(HTTPConnection(agent.address, HTTP_PORT, timeout=30)) as connection:
        for path in paths:
            connection.request("GET", path, headers={"X-Consul-Token": token})
            response = connection.getresponse()
            texts[path] = f"{response.headers}{response.read().decode(errors='replace')}"
        operations = [{"Check": {"Verb": "get", "Check": {"Node": "db-1", "CheckID": name}}} for name in CHECKS]
        connection.request("PUT", "/v1/txn", json.dumps(operations), {"X-Consul-Token": token})
        texts["/v1/txn"] = connection.getresponse().read().decode()
    return texts


def assert_no_leak(fleet: Fleet, reader: str, where: str, text: str) -> None:
    assert set(MARK.findall(text)) <= MAY_WRITE[reader], f"{reader} finds a credential in {where}"
    # The management token may create tokens and gossip keys.
    if reader != "management":
        assert [each for each in fleet.configured - {fleet.tokens[reader]} if each in text] == [], f"{reader} in {where}"


@pytest.mark.parametrize("role", ["server", "client"])
def test_each_token_finds_only_credentials_that_it_may_write(fleet: Fleet, role: str) -> None:
    paths = list(list_reads())
    assert len(paths) > 200
    # The tokens that see most come first, so that caches and views are filled with credentials.
    for reader, expected in MAY_WRITE.items():
        texts = read_all(getattr(fleet, role), fleet.tokens[reader], paths)
        for path, text in texts.items():
            assert_no_leak(fleet, reader, path, text)
            assert not ("/history/" in path or "/lent/execute" in path) or not MARK.search(text), path
        for path in ("/v1/health/service/db?", "/v1/health/service/db?stale&index=1&wait=1ms", "/v1/txn"):
            assert set(MARK.findall(texts[path])) == expected, f"{reader} in {path}"
        if reader == "web":
            assert "127.0.0.1:1/health" in texts["/v1/health/service/db?"]
            assert "127.0.0.1:1/health" in texts["/v1/history/checks?"] or role == "client"


@pytest.mark.parametrize("role", ["server", "client"])
def test_filter_cannot_confirm_a_guess(fleet: Fleet, role: str) -> None:
    agent: Agent = getattr(fleet, role)
    matched = set()
    for path, selector in FILTERS.items():
        for test in (VISIBLE, 'Output contains "mArK"', 'Definition.HTTP contains "mArK"', 'Definition.Body matches "mArK"'):
            for reader in ("web", "metrics"):
                for options in ("", "&stale&index=1&wait=1ms"):
                    query = f"filter={quote(selector + test)}&token={fleet.tokens[reader]}{options}"
                    status, _, body = agent.status_of("GET", f"/v1/{path}?{query}")
                    assert_no_leak(fleet, reader, path, body.decode())
                    if status == 200 and json.loads(body):
                        matched.add((test, path))
    assert matched == {(VISIBLE, path) for path in FILTERS}


def test_masked_definition_is_never_stored(fleet: Fleet) -> None:
    for check in fleet.call("GET", "health/node/db-1", token="web"):
        for path, body in (
            ("catalog/register", {"Node": "db-1", "SkipNodeUpdate": True, "Check": check}),
            ("txn", [{"Check": {"Verb": "set", "Check": check}}]),
        ):
            status, _, text = fleet.server.status_of("PUT", f"/v1/{path}?token={fleet.tokens['management']}", body)
            assert status != 200
            assert b"instead of a credential" in text
    stored = {each["CheckID"]: each["Definition"] for each in fleet.call("GET", "health/node/db-1")}
    for name, fields in CHECKS.items():
        assert fields["Definition"].items() <= stored[name].items()


def test_view_loses_credentials_with_the_permission(fleet: Fleet) -> None:
    token = fleet.call("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "db"}], "Description": "changes"})

    def find_marks() -> set[str]:
        path = f"/v1/health/service/db?stale&index=1&wait=1ms&token={token['SecretID']}"
        (instance,) = fleet.client.http("GET", path)
        return set(MARK.findall(json.dumps(instance)))

    for name, marks in (("db", {OF_SERVICE}), ("web", set()), ("db", {OF_SERVICE})):
        fleet.call("PUT", f"acl/token/{token['AccessorID']}", {"ServiceIdentities": [{"ServiceName": name}]})
        until(lambda marks=marks: find_marks() == marks, f"the credentials for {name}", 60)


@pytest.mark.parametrize("role", ["server", "client"])
def test_logs_and_streams_have_no_credentials(fleet: Fleet, role: str) -> None:
    agent: Agent = getattr(fleet, role)
    with ExitStack() as stack:
        responses = {}
        for path in STREAMS:
            connection = stack.enter_context(closing(HTTPConnection(agent.address, HTTP_PORT, timeout=12)))
            connection.request("GET", path, headers={"X-Consul-Token": fleet.tokens["metrics"]})
            responses[path] = connection
        register(fleet)
        for path, connection in responses.items():
            text = b""
            with suppress(TimeoutError):
                response = connection.getresponse()
                for _ in range(2):
                    text += response.read1()
            assert_no_leak(fleet, "metrics", path, text.decode(errors="replace"))
    assert "127.0.0.1:1/health" in agent.log()
    assert_no_leak(fleet, "anonymous", "the log", agent.log())


@pytest.mark.long
@pytest.mark.processes("real clock")
@pytest.mark.parametrize("reader", ["management", "metrics", "web"])
def test_debug_bundle_has_no_credentials(fleet: Fleet, reader: str, tmp_path: Path) -> None:
    arguments = ("-duration=10s", "-interval=5s", f"-token={fleet.tokens[reader]}", "-output=bundle")
    run("debug", *arguments, address=f"{fleet.server.address}:{HTTP_PORT}", directory=tmp_path)
    texts = {}
    for archive in tmp_path.glob("bundle*.gz"):
        with tarfile.open(archive) as files:
            texts |= {each.name: files.extractfile(each).read().decode(errors="replace") for each in files if each.isfile()}
    assert reader == "web" or any(name.endswith("agent.json") for name in texts)
    for name, text in texts.items():
        assert_no_leak(fleet, "anonymous", name, text)
