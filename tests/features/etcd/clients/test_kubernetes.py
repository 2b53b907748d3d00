"""Kubernetes' API server, unchanged, with its objects in etcd's keyspace. `scripts/etcd-clients` installs it."""

import json
import secrets
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agents import fresh_address, until
from tests.transport.peers import find, needs

from .programs import run, run_in_background
from .servers import Server, find_leader

pytestmark = [needs("kube-apiserver"), needs("openssl")]


class ApiServer:
    def __init__(self, folder: Path) -> None:
        self._folder, self._address, self._token = folder, fresh_address(), secrets.token_hex()

    def prepare(self, servers: list[Server]) -> list[str]:
        """Write the credentials, and return the flags of the program."""
        (self._folder / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", self._folder / "accounts.key")
        return [
            f"--etcd-servers={','.join(f'http://{server.endpoint}' for server in servers)}",
            "--etcd-compaction-interval=10s",
            f"--bind-address={self._address}",
            f"--advertise-address={self._address}",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=https://issuer.test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]

    def open(self, method: str, path: str, body: object = None) -> HTTPResponse:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"https://{self._address}:6443{path}", data, headers, method=method)
        context = ssl.create_default_context(cafile=self._folder / "apiserver.crt")
        return urllib.request.urlopen(request, timeout=60, context=context)

    def call(self, method: str, path: str, body: object = None) -> Any:
        with self.open(method, path, body) as response:
            return json.load(response)

    def create(self, path: str, name: str) -> Any:
        return self.call("POST", path, {"metadata": {"name": name}})

    def create_namespace(self, name: str) -> str:
        """Create a namespace, and return the path of its ConfigMaps."""
        self.create("/api/v1/namespaces", name)
        return f"/api/v1/namespaces/{name}/configmaps"

    def watch(self, path: str) -> HTTPResponse:
        return self.open("GET", f"{path}?watch=1&resourceVersion={self.call('GET', path)['metadata']['resourceVersion']}")


@pytest.fixture(scope="module")
def api(servers: list[Server], tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    folder = tmp_path_factory.mktemp("kubernetes")
    api = ApiServer(folder)
    with run_in_background(folder / "apiserver.log", str(find("kube-apiserver")), *api.prepare(servers)):
        until(lambda: api.open("GET", "/readyz").read() == b"ok", "the API server to be ready", 120)
        yield api


def list_names(page: Any) -> list[str]:
    return [item["metadata"]["name"] for item in page["items"]]


def test_watch_reports_creation_update_and_deletion(api: ApiServer) -> None:
    path = api.create_namespace("watch")
    with api.watch(path) as events:
        created = api.create(path, "a")
        api.call("PUT", f"{path}/a", created | {"data": {"color": "red"}})
        with pytest.raises(urllib.error.HTTPError, match="409"):
            api.call("PUT", f"{path}/a", created | {"data": {"color": "blue"}})
        api.call("DELETE", f"{path}/a")
        assert [json.loads(events.readline())["type"] for _ in range(3)] == ["ADDED", "MODIFIED", "DELETED"]


def test_pages_of_a_list_show_one_revision(api: ApiServer) -> None:
    path = api.create_namespace("pages")
    for name in "abc":
        api.create(path, name)
    first = api.call("GET", f"{path}?limit=2")
    api.call("DELETE", f"{path}/c")
    second = api.call("GET", f"{path}?limit=2&continue={first['metadata']['continue']}")
    assert list_names(first) + list_names(second) == ["a", "b", "c"]
    assert list_names(api.call("GET", path)) == ["a", "b"]


def test_compaction_expires_old_versions(api: ApiServer) -> None:
    path = api.create_namespace("compaction")
    version = api.create(path, "a")["metadata"]["resourceVersion"]
    api.create(path, "b")

    def has_expired() -> bool:
        try:
            assert list_names(api.call("GET", f"{path}?resourceVersion={version}&resourceVersionMatch=Exact")) == ["a"]
        except urllib.error.HTTPError as error:
            return error.code == 410
        return False

    until(has_expired, "the API server to compact the history", 120)


def test_watch_continues_after_the_leader_is_killed(api: ApiServer, servers: list[Server]) -> None:
    path = api.create_namespace("failure")
    with api.watch(path) as events:
        leader = find_leader(servers)
        leader.process.kill()
        next(server for server in servers if server is not leader).wait_until_ready()
        api.create(path, "a")
        assert json.loads(events.readline())["type"] == "ADDED"
    assert list_names(api.call("GET", path)) == ["a"]
