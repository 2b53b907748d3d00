"""Services of a client agent in the catalog of a server, through reloads and restarts."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, background, running
from tests.framework.waiting import until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    (tmp_path / "conf").mkdir()
    with running(Cluster(tmp_path, 1, clients=1)) as started:
        yield started


class Watcher:
    """Client that watches a service with blocking queries and records every status of its checks."""

    def __init__(self, server: Agent, service: str) -> None:
        self.seen: list[list[str]] = []
        self._server = server
        self._path = f"/v1/health/service/{service}"
        self._stopped = threading.Event()
        self._watching = background().submit(self._watch)

    def _watch(self) -> None:
        index = "0"
        while not self._stopped.is_set():
            _, headers, body = self._server.exchange("GET", f"{self._path}?index={index}&wait=1s")
            index = headers["X-Consul-Index"]
            self.seen.append([check["Status"] for entry in json.loads(body) for check in entry["Checks"]])

    def stop(self) -> list[list[str]]:
        self._stopped.set()
        self._watching.result()
        return self.seen


@contextmanager
def watching(server: Agent, service: str) -> Iterator[Watcher]:
    watcher = Watcher(server, service)
    until(lambda: watcher.seen, "the first response")
    try:
        yield watcher
    finally:
        watcher.stop()


def passing(server: Agent, service: str) -> list[str]:
    return [entry["Service"]["ID"] for entry in server.http("GET", f"/v1/health/service/{service}?passing")]


def modify_index(server: Agent, service: str) -> int:
    found: int = server.http("GET", f"/v1/catalog/service/{service}")[0]["ModifyIndex"]
    return found


def tcp_check(server: Agent) -> dict[str, Any]:
    return {"TCP": f"{server.address}:{HTTP_PORT}", "Interval": "1s"}


def wait_until_synced(client: Agent, server: Agent, *services: str) -> None:
    """Wait until the checks of `services` have run and the server has the results."""
    for service in services:
        assert client.http("PUT", f"/v1/agent/check/run/service:{service}")["Status"] == "passing"
    client.http("PUT", "/v1/agent/service/register", {"Name": "last"})
    until(lambda: passing(server, "last"), "the last registration")


def test_services_stay_passing_while_agent_restarts(cluster: Cluster) -> None:
    server, client = cluster.servers[0], cluster.clients[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Check": tcp_check(server)})
    client.http("PUT", "/v1/agent/service/register", {"Name": "ttl", "Check": {"TTL": "1h", "Status": "critical"}})
    client.http("PUT", "/v1/agent/check/pass/service:ttl")
    until(lambda: passing(server, "web") and passing(server, "ttl"), "both services to pass")
    with watching(server, "web") as web, watching(server, "ttl") as ttl:
        client.kill()
        client.start().ready()
        until(lambda: set(client.http("GET", "/v1/agent/services")) == {"web", "ttl"}, "the services")
        wait_until_synced(client, server, "web")
        for watcher in (web, ttl):
            statuses = {status for response in watcher.stop() for status in response}
            assert statuses == {"passing"}
            assert all(len(response) == 2 for response in watcher.seen), "its own check and that of the node"


def test_reload_updates_only_changed_services(tmp_path: Path) -> None:
    conf = tmp_path / "conf"
    conf.mkdir()
    with running(Cluster(tmp_path, 1, clients=1, flags=[f"-config-dir={conf}"])) as cluster:
        server, client = cluster.servers[0], cluster.clients[0]
        check = tcp_check(server)
        services = [{"name": name, "port": 80, "check": {"tcp": check["TCP"], "interval": "1s"}} for name in ("a", "b", "c")]

        def write(definitions: list[dict[str, Any]]) -> None:
            (conf / "services.json").write_text(json.dumps({"services": definitions}))

        for agent in cluster.servers:
            assert agent.http("GET", "/v1/agent/services") == {}
        write(services)
        client.http("PUT", "/v1/agent/reload")
        until(lambda: all(passing(server, name) for name in "abc"), "the services of the file")
        before = {name: modify_index(server, name) for name in "ab"}
        changed = {**services[1], "port": 81, "tags": ["new"]}
        write([services[0], changed, {"name": "d"}])
        with watching(server, "a") as a, watching(server, "b") as b:
            client.http("PUT", "/v1/agent/reload")
            until(lambda: passing(server, "d") and not passing(server, "c"), "the new file to take effect")
            until(lambda: server.http("GET", "/v1/catalog/service/b")[0]["ServicePort"] == 81, "the new port")
            wait_until_synced(client, server, "a", "b")
            for watcher in (a, b):
                assert {status for response in watcher.stop() for status in response} == {"passing"}
        assert modify_index(server, "a") == before["a"]
        assert modify_index(server, "b") > before["b"]


def test_only_deregistration_everywhere_survives_agent_restart(cluster: Cluster) -> None:
    server, client = cluster.servers[0], cluster.clients[0]
    for name in ("web", "api"):
        client.http("PUT", "/v1/agent/service/register", {"Name": name})
    until(lambda: passing(server, "web") and passing(server, "api"), "both services")
    for path, name in (("deregister-everywhere", "web"), ("deregister", "api")):
        server.http("PUT", f"/v1/catalog/{path}", {"Node": client.name, "ServiceID": name})
    assert passing(server, "web") == passing(server, "api") == []
    client.kill()
    client.start().ready()
    until(lambda: passing(server, "api"), "the agent to register the service again")
    assert passing(server, "web") == []
    assert set(client.http("GET", "/v1/agent/services")) == {"api"}
    client.http("PUT", "/v1/agent/service/register", {"Name": "web"})
    until(lambda: passing(server, "web"), "the new registration")


@pytest.mark.effect_of("service/EnableTagOverride")
def test_catalog_tags_are_adopted_only_with_tag_override(cluster: Cluster) -> None:
    server, client = cluster.servers[0], cluster.clients[0]
    for name, allowed in (("mine", False), ("shared", True)):
        client.http("PUT", "/v1/agent/service/register", {"Name": name, "Tags": ["a"], "EnableTagOverride": allowed})
    until(lambda: passing(server, "mine") and passing(server, "shared"), "both services")
    node = server.http("GET", f"/v1/catalog/node/{client.name}")["Node"]
    for name, allowed in (("mine", False), ("shared", True)):
        service = {"Service": name, "Tags": ["b"], "EnableTagOverride": allowed}
        server.http("PUT", "/v1/catalog/register", {"Node": node["Node"], "Address": node["Address"], "Service": service})
    client.kill()
    client.start().ready()
    until(lambda: client.http("GET", "/v1/agent/service/shared")["Tags"] == ["b"], "the agent to adopt the tags")
    until(lambda: server.http("GET", "/v1/catalog/service/mine")[0]["ServiceTags"] == ["a"], "the agent to put its tags back")
    assert server.http("GET", "/v1/catalog/service/shared")[0]["ServiceTags"] == ["b"]


def test_failed_node_returns_in_other_spelling_without_its_old_results(cluster: Cluster) -> None:
    server, client = cluster.servers[0], cluster.clients[0]
    with socket.create_server(("127.0.0.1", 0)) as target:
        check = {"TCP": f"127.0.0.1:{target.getsockname()[1]}", "Interval": "1h"}
        client.http("PUT", "/v1/agent/service/register", {"Name": "dead", "Check": check})
        client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": tcp_check(server) | {"Interval": "1h"}})
        client.http("PUT", "/v1/agent/service/register", {"Name": "ttl", "Check": {"TTL": "1h"}})
        client.http("PUT", "/v1/agent/check/pass/SERVICE:TTL")
        wait_until_synced(client, server, "dead", "web")
        client.kill()
    until(lambda: not passing(server, "dead"), "the node to fail")
    with watching(server, "dead") as dead:
        client.name = client.name.upper()
        client.start().ready()
        until(lambda: passing(server, "web") and passing(server, "ttl"), "the working services", timeout=20)
        assert all("critical" in response for response in dead.stop())
    server.http("PUT", "/v1/agent/force-leave/c1")
    until(
        lambda: {member["Name"]: member["Status"] for member in server.http("GET", "/v1/agent/members")}["c1"] == 3, "the leave"
    )
    assert [entry["Node"]["Node"] for entry in server.http("GET", "/v1/health/service/web?passing")] == ["C1"]
