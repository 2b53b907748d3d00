"""Traefik, unchanged, with its routes in etcd's keyspace."""

import contextlib
import http.client
from pathlib import Path

import pytest

from tests.framework.agents import fresh_address
from tests.framework.features.etcd.programs import run_in_background
from tests.framework.features.etcd.servers import Server, encode
from tests.framework.installed_programs import find, needs
from tests.framework.waiting import until

PORT = 8080


def read_status(address: str, host: str) -> int:
    with contextlib.closing(http.client.HTTPConnection(address, PORT, timeout=15)) as connection:
        connection.request("GET", "/version", headers={"Host": host})
        return connection.getresponse().status


@pytest.mark.long
@needs("traefik")
def test_traefik_follows_changes_of_a_route(servers: list[Server], tmp_path: Path) -> None:
    server, address = servers[0], fresh_address()
    rule = "traefik/http/routers/web/rule"
    server.put("traefik/http/services/web/loadbalancer/servers/0/url", f"http://{server.endpoint}")
    server.put(rule, "Host(`old.test`)")
    server.put("traefik/http/routers/web/service", "web")
    flags = [f"--entrypoints.web.address={address}:{PORT}", "--global.checknewversion=false"]
    flags += [f"--providers.etcd.endpoints={','.join(each.endpoint for each in servers)}"]
    with run_in_background(tmp_path / "traefik.log", str(find("traefik")), *flags):
        until(lambda: read_status(address, "old.test") == 200, "the first route")

        def change_route() -> bool:
            # Traefik misses a change between its first read and the start of its watch, so the put is repeated.
            server.put(rule, "Host(`new.test`)")
            return read_status(address, "new.test") == 200

        until(change_route, "the changed route")
        assert read_status(address, "old.test") == 404
        server.call("kv/deleterange", key=encode("traefik/http/routers/"), range_end=encode("traefik/http/routers0"))
        until(lambda: read_status(address, "new.test") == 404, "the removal of the route")
