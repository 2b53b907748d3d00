"""Requests to service names with aiohttp, httpx and requests, against real servers and real instances."""

import io
import os
import signal
import ssl
import subprocess
import sys
import threading
import uuid
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import pytest
import requests

from discovery_client import Client
from discovery_client.httpx import Transport
from discovery_client.requests import Session
from discovery_client.resolver import get_default_resolver
from tests.framework.certificates import Ca
from tests.framework.ports import free_port
from tests.framework.waiting import wait_until

from .helpers import ERRORS, LIBRARIES, list_watches, open_client, wait_for_only
from .helpers import start_backend as start_backend
from .servers import TOKEN, Server, read_examples, run_server


@pytest.mark.parametrize("library", LIBRARIES)
async def test_requests_follow_weights_and_health(server: Server, start_backend, name: str, library: str) -> None:
    large, warning, critical, unweighted = (start_backend() for _ in range(4))
    server.register(name, large.port, Weights={"Passing": 3, "Warning": 1})
    server.register(name, warning.port, "warning", Weights={"Passing": 9, "Warning": 1})
    server.register(name, critical.port, "critical")
    server.register(name, unweighted.port, "warning", Weights={"Passing": 9, "Warning": 0})
    url = f"http://{name}.service.consul/a%2Fb?c=d"
    async with open_client(library, server.connect_synchronously()) as send:
        counts = Counter([await send(url) for _ in range(80)])
        assert counts.keys() == {large.port, warning.port}
        assert 56 <= counts[large.port] <= 64
        assert large.requests[0] == (f"{name}.service.consul", "/a%2Fb?c=d", b"")
        # The instance still runs, and the client has a connection to it.
        server.deregister(name, large.port)
        await wait_for_only(send, url, warning.port)


@pytest.mark.parametrize("library", LIBRARIES)
async def test_url_selects_tag_datacenter_and_port(server: Server, start_backend, name: str, library: str) -> None:
    tagged, plain, other = (start_backend() for _ in range(3))
    server.register(name.upper(), tagged.port, Tags=["V1.2"])
    server.register(name.upper(), plain.port)
    async with open_client(library, server.connect_synchronously()) as send:
        for suffix in ("consul", "consul.", "dc1.consul", "dc1.dc.consul"):
            assert {await send(f"http://v1.2.{name}.service.{suffix}/") for _ in range(4)} == {tagged.port}
        assert await send(f"http://{name}.service.consul:{other.port}/") == other.port
        assert await send(f"http://localhost:{other.port}/") == other.port
        assert {await send(f"http://{name}.service.consul/old") for _ in range(4)} <= {tagged.port, plain.port}
        assert {host for host, path, _ in tagged.requests + plain.requests if path == "/new"} == {f"{name}.service.consul"}


@pytest.mark.parametrize("library", LIBRARIES)
async def test_address_in_the_catalog_cannot_change_the_request(server: Server, start_backend, name: str, library: str) -> None:
    backend, victim = start_backend(), start_backend()
    server.register(name, backend.port)
    host = f"127.0.0.1:{victim.port}"
    forged = [
        f"{host}/admin?x=",
        f"{host}?",
        f"{host}#",
        f"{host}\\",
        "user@127.0.0.1",
        "::1%]@a",
        "127.0.0.1\n",
        "a..b",
        "999.1",
    ]
    for number, address in enumerate(forged, 1):
        server.register(name, number, Address=address, Port=victim.port)
    client = server.connect_synchronously()
    async with open_client(library, client) as send:
        assert {await send(f"http://{name}.service.consul/a") for _ in range(20)} == {backend.port}
    assert victim.requests == []
    assert [instance.port for instance in client.services.instances(name)] == [backend.port]


def test_lookup_returns_host_names_and_ip_addresses(server: Server, name: str) -> None:
    addresses = {"10.0.0.1", "fd00::1", "fe80::1%eth0", "db", "shop_db-1.example.com.", "1.example"}
    for port, address in enumerate(addresses, 1):
        server.register(name, port, Address=address)
    assert {instance.address for instance in server.connect_synchronously().services.instances(name)} == addresses


@pytest.mark.parametrize("library", LIBRARIES)
async def test_refused_request_goes_to_another_instance(server: Server, start_backend, name: str, library: str) -> None:
    backend = start_backend()
    server.register(name, backend.port)
    for _ in range(3):
        server.register(name, free_port(), Tags=["dead"], Weights={"Passing": 10000, "Warning": 1})
    async with open_client(library, server.connect_synchronously()) as send:
        body = b"order" if library == "httpx-async" else io.BytesIO(b"order")
        assert await send(f"http://{name}.service.consul/", "POST", body) == backend.port
        assert [body for _, _, body in backend.requests] == [b"order"]
        with pytest.raises((aiohttp.ClientConnectorError, httpx.ConnectError, requests.ConnectionError)):
            await send(f"http://dead.{name}.service.consul/")


@pytest.mark.parametrize("library", LIBRARIES)
async def test_only_idempotent_request_is_repeated(server: Server, start_backend, name: str, library: str) -> None:
    backend, url = start_backend(), f"http://{name}.service.consul/"
    server.register(name, backend.port)
    async with open_client(library, server.connect_synchronously()) as send:
        await send(url)
        backend.drops = 2
        await send(url, "PUT", b"put")
        backend.drops = 1
        with pytest.raises(ERRORS):
            await send(url, "POST", b"post")
        assert [body for _, _, body in backend.requests] == [b"", b"put", b"put", b"put", b"post"]
        backend.drops = 100
        with pytest.raises(ERRORS):
            await send(url)
        assert backend.drops >= 94


@pytest.mark.parametrize("library", LIBRARIES)
async def test_certificate_must_have_the_service_name(server: Server, start_backend, name: str, library: str, tmp_path) -> None:
    # The TLS policy for a service is that of the HTTP library, and requests is strict.
    ca, tls = Ca(tmp_path, is_strict=True), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*ca.issue(name, f"{name}.service.consul"))
    backend = start_backend(tls)
    server.register(name, backend.port)
    server.register(f"other-{name}", backend.port)
    async with open_client(library, server.connect_synchronously(), ca.file) as send:
        assert await send(f"https://{name}.service.consul/") == backend.port
        # The open connection has the right address, but was verified for another name.
        with pytest.raises(ERRORS, match="CERTIFICATE_VERIFY_FAILED"):
            await send(f"https://other-{name}.service.consul/")


@pytest.mark.parametrize("library", LIBRARIES)
async def test_error_says_why_there_is_no_instance(server: Server, name: str, library: str) -> None:
    url, errors = f"http://{name}.service.consul/", (aiohttp.ClientConnectionError, httpx.ConnectError, requests.ConnectionError)
    async with open_client(library, server.connect_synchronously()) as send:
        with pytest.raises(errors, match=f"{name}.service.consul has no healthy instance"):
            await send(url)
    async with open_client(library, server.connect_synchronously(str(uuid.uuid4()))) as send:
        with pytest.raises(errors, match=r"cannot look up .* 403: .*ACL not found"):
            await send(url)
    async with open_client(library, Client(f"127.0.0.1:{free_port()}"), timeout=0.1) as send:
        with pytest.raises(errors, match=r"cannot look up .*: the agent"):
            await send(url)


async def test_unused_watch_ends_and_starts_again(server: Server, start_backend, name: str) -> None:
    first, second, url = start_backend(), start_backend(), f"http://{name}.service.consul/"
    server.register(name, first.port)
    async with open_client("aiohttp", server.connect_synchronously(), idle_seconds=0.1) as send:
        assert await send(url) == first.port
        await wait_until(lambda: not list_watches(name), "the watch to end", 90)
        server.deregister(name, first.port)
        server.register(name, second.port)
        assert await send(url) == second.port


async def test_last_list_is_used_while_the_agent_is_away(tmp_path: Path, start_backend, name: str) -> None:
    first, second, url = start_backend(), start_backend(), f"http://{name}.service.consul/"
    with run_server(tmp_path) as server:
        server.register(name, first.port)
        agent = server.connect_synchronously(
            server.create_token("read", f'service "{name}" {{ policy = "read" }} node "apps" {{ policy = "read" }}')
        )
        async with open_client("aiohttp", agent) as send, open_client("httpx", agent, idle_seconds=0.1) as send_rarely:
            assert await send(url) == await send_rarely(url) == first.port
            await wait_until(lambda: len(list_watches(name)) == 1, "the unused watch to end", 90)
            server.process.signal(signal.SIGSTOP)
            assert await send(url) == first.port
            server.process.kill()
            assert await send(url) == await send_rarely(url) == first.port
            server.process.start()
            server.wait_until_ready()
            server.register(name, second.port)
            server.deregister(name, first.port)
            await wait_for_only(send, url, second.port)


FORKING = """
import os, sys, httpx
from discovery_client.httpx import Transport
from discovery_client.requests import Session

library, url, first, second, change = sys.argv[1:]
client = httpx.Client(mounts={"all://*.consul": Transport()}, timeout=90) if library == "httpx" else Session()
assert client.get(url).text.strip() == first
child = os.fork()
if child:
    httpx.put(change, content=sys.stdin.read(), timeout=90, trust_env=False).raise_for_status()
while client.get(url).text.strip() != second:
    pass
sys.exit(child and os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.parametrize("library", ["httpx", "requests"])
def test_both_processes_see_changes_after_a_fork(server: Server, start_backend, name: str, library: str) -> None:
    first, second = start_backend(), start_backend()
    server.register(name, first.port)
    change = f"http://{server.address}/v1/catalog/register?token={TOKEN}"
    subprocess.run(
        [sys.executable, "-c", FORKING, library, f"http://{name}.service.consul/", str(first.port), str(second.port), change],
        input=f'{{"Node": "apps", "Address": "127.0.0.1", "Service": {{"Service": "{name}", "Port": {second.port}}}}}',
        env={**os.environ, "CONSUL_HTTP_ADDR": server.address, "CONSUL_HTTP_TOKEN": TOKEN},
        text=True,
        timeout=120,
        check=True,
    )


async def test_examples_of_the_page_work(server: Server, start_backend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", server.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", TOKEN)
    examples = dict[str, Any]()
    for code in read_examples("Call a service"):
        exec(code, examples)
    backend = start_backend()
    server.register("web", backend.port)
    with closing(examples["resolver"]):
        texts = [
            await examples["fetch_with_aiohttp"](),
            examples["fetch_with_httpx"](),
            examples["fetch_with_requests"](),
            await examples["fetch_with_async_httpx"](),
        ]
    assert list(map(int, texts)) == 4 * [backend.port]


def test_sessions_without_a_resolver_share_one_watch(
    server: Server, start_backend, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", server.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", TOKEN)
    server.register(name, start_backend().port)
    for session in (Session(), Session(), httpx.Client(transport=Transport())):
        with session:
            session.get(f"http://{name}.service.consul/")
    assert [thread.name for thread in threading.enumerate()].count(f"watch {name}.service.consul") == 1
    get_default_resolver().close()
