"""Kubernetes' API server, unchanged, with its objects in etcd's keyspace. `scripts/suites/etcd-clients` installs it."""

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.features.etcd.servers import Server, find_leader
from tests.framework.features.kubernetes.api_server import ApiServer
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

pytestmark = [needs("kube-apiserver"), needs("openssl")]


@pytest.fixture(scope="module")
def api(servers: list[Server], tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    api = ApiServer(tmp_path_factory.mktemp("kubernetes"))
    with api.running(servers):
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


@pytest.mark.long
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


@pytest.mark.long
def test_watch_continues_after_the_leader_is_killed(own_servers: list[Server], tmp_path: Path) -> None:
    (tmp_path / "kubernetes").mkdir()
    api = ApiServer(tmp_path / "kubernetes")
    with api.running(own_servers):
        path = api.create_namespace("failure")
        with api.watch(path) as events:
            leader = find_leader(own_servers)
            leader.process.kill()
            next(server for server in own_servers if server is not leader).wait_until_ready()
            api.create(path, "a")
            assert json.loads(events.readline())["type"] == "ADDED"
        assert list_names(api.call("GET", path)) == ["a"]
