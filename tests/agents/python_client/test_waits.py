"""Limits and ends of the library's waits, and what it says while it waits."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from typing import Any

import pytest

import discovery_client
from discovery_client import AgentUnavailable, AsyncClient, Client, PermissionDenied, locks, watches
from tests.framework.waiting import until, wait_until

from .helpers import before_blocking_query, finish
from .servers import TOKEN, Server, read_examples, with_long_consul
from .web_servers import WAIT_SECONDS, wait_for

both_forms = pytest.mark.parametrize("form", [Client, AsyncClient])


@pytest.fixture
def silent_address() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def collect(values: Any) -> list[Any]:
    return [value async for value in values] if hasattr(values, "__anext__") else await asyncio.to_thread(list, values)


async def enter(lock: Any) -> None:
    await (lock.__aenter__() if hasattr(lock, "__aenter__") else asyncio.to_thread(lock.__enter__))


@both_forms
async def test_caller_chooses_the_timeouts(form: Any, silent_address: str) -> None:
    client = form(silent_address, timeout=0.05)
    for call in (lambda: client.kv.get("a"), lambda: client.kv.put("a", ""), lambda: client.services.instances("a")):
        with pytest.raises(AgentUnavailable, match=r"no response within 0\.05 s"):
            await finish(call())
    with pytest.raises(TimeoutError, match=r"no response within 0\.05 s"):
        await enter(client.lock("a", timeout=0))
    patient = form(silent_address, timeout=3600)
    for watch in (patient.kv.watch, patient.kv.watch_prefix, patient.kv.watch_settings, patient.services.watch):
        with pytest.raises(TimeoutError, match="no new value"):
            await collect(watch("a", timeout=0.05))
    for timeout in (0, -1, None, "1", float("nan")):
        with pytest.raises(ValueError, match="invalid timeout"):
            form(timeout=timeout)


@both_forms
@with_long_consul
async def test_close_ends_waits_and_elections_but_not_a_held_lock(
    server: Server, name: str, form: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The queries would not end by themselves during the test.
    monkeypatch.setattr(watches, "_WAIT_SECONDS", 600)
    monkeypatch.setattr(locks, "_WAIT_SECONDS", 600)
    client = form(server.address, token=TOKEN)
    is_watching = before_blocking_query(client, lambda: None)
    watching = asyncio.ensure_future(collect(client.kv.watch(f"{name}/key")))
    await wait_until(lambda: is_watching, "the watch to wait", 90)
    lock = client.lock(name, ttl=60)
    held = lock.__enter__() if form is Client else await lock.__aenter__()
    election = client.elect(f"{name}/leader", ttl=60)
    await wait_until(lambda: election.is_leader, "a leader", 90)
    is_contending = before_blocking_query(client, lambda: None, b"consistent=&index=")
    contending, unstarted = asyncio.ensure_future(enter(client.lock(name, ttl=60))), client.services.watch(name)
    await wait_until(lambda: is_contending, "the contender to wait", 90)
    await finish(client.close())
    async with asyncio.timeout(WAIT_SECONDS):
        assert await watching == [None]
        assert await collect(unstarted) == []
        with pytest.raises(discovery_client.ClientClosed):
            await contending
    assert not election.is_leader
    await asyncio.to_thread(until, lambda: not server.http("GET", f"/v1/kv/{name}/leader")[0].get("Session"), "the release", 90)
    assert (await finish(client.kv.get_entry(name))).session
    assert held.is_held
    lock.__exit__(None, None, None) if form is Client else await lock.__aexit__(None, None, None)
    await finish(client.close())


@with_long_consul
async def test_outage_of_renewals_is_logged_once(
    server: Server, name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def renew(_: object) -> bool:
        if failures:
            raise failures.pop()
        is_renewed.set()
        return await asyncio.sleep(0.01, True)

    failures, is_renewed = [AgentUnavailable("away")] * 5, asyncio.Event()
    monkeypatch.setattr(locks, "_RETRY_SECONDS", 0)
    monkeypatch.setattr(locks, "_RENEW_SHARE", 0)
    monkeypatch.setattr(locks.Contender, "_renew", renew)
    async with server.connect() as client, client.lock(name, ttl=60):
        await is_renewed.wait()
        assert caplog.text.count("cannot renew the session") == 1
        await wait_until(lambda: "is renewed again" in caplog.text, "the end of the outage", 90)


@both_forms
@with_long_consul
async def test_hidden_keys_do_not_look_like_an_empty_list(server: Server, name: str, form: Any) -> None:
    server.http("PUT", f"/v1/kv/{name}/color", b"blue")
    anonymous = form(server.address, token="")
    for prefix in ("", name, f"{name}/", f"{name}/col"):
        with pytest.raises(PermissionDenied):
            await finish(anonymous.kv.list(prefix))
        with pytest.raises(PermissionDenied):
            await collect(anonymous.kv.watch_prefix(prefix, timeout=WAIT_SECONDS))
    team = form(server.address, token=server.create_token(name, f'key_prefix "{name}-team/a/" {{ policy = "read" }}'))
    assert await finish(team.kv.list(f"{name}-team/a")) == {}
    with pytest.raises(PermissionDenied):
        await finish(team.kv.list(name))
    with pytest.raises(PermissionDenied):
        await collect(team.kv.watch_settings(name, timeout=WAIT_SECONDS))
    for client in (anonymous, team):
        await finish(client.close())


@pytest.mark.parametrize("server", ["discovery"], indirect=True, scope="module")
def test_partly_hidden_list_gets_one_warning_without_a_token(server: Server, name: str, caplog: pytest.LogCaptureFixture) -> None:
    server.create_token(name, f'key "{name}/public" {{ policy = "read" }}')
    server.http("PUT", "/v1/acl/token/00000000-0000-0000-0000-000000000002", {"Policies": [{"Name": name}]})
    for key in ("public", "secret"):
        server.http("PUT", f"/v1/kv/{name}/{key}", b"1")
    try:
        with server.connect_synchronously("") as anonymous:
            for _ in range(2):
                assert anonymous.kv.get_settings(name) == {"public": "1"}
    finally:
        server.http("PUT", "/v1/acl/token/00000000-0000-0000-0000-000000000002", {"Policies": []})
    assert caplog.text.count("may be incomplete") == 1


@with_long_consul
def test_live_settings_keep_their_values_while_the_token_hides_them(
    server: Server, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    server.http("PUT", f"/v1/kv/{name}/color", b"blue")
    with server.connect_synchronously("") as anonymous, pytest.raises(PermissionDenied):
        discovery_client.LiveSettings(name, anonymous)
    rules = f'key_prefix "{name}/" {{ policy = "read" }}'
    with server.connect_synchronously(server.create_token(name, rules)) as client:
        settings = discovery_client.LiveSettings(name, client)
        url = f"/v1/acl/policy/{server.http('GET', f'/v1/acl/policy/name/{name}')['ID']}"
        server.http("PUT", url, {"Name": name, "Rules": ""})
        # A query that is already waiting may keep the former permissions, so each write ends one.
        writes = (server.http("PUT", f"/v1/kv/{name}/color?flags={flags}", b"blue") for flags in count(1))
        wait_for(lambda: next(writes) and "cannot update the settings" in caplog.text, "the warning")
        server.http("PUT", f"/v1/kv/{name}/color", b"red")
        assert settings == {"color": "blue"}
        server.http("PUT", url, {"Name": name, "Rules": rules})
        wait_for(lambda: settings["color"] == "red", "the new value")
    wait_for(lambda: not settings._job.thread.is_alive(), "the end of the thread")


@with_long_consul
def test_live_settings_of_the_page_follow_changes(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", server.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", TOKEN)
    example = dict[str, Any]()
    exec(read_examples("Reload settings without a restart")[0], example)
    with closing(example["settings"]):
        assert example["get_page_size"]() == 20
        server.http("PUT", "/v1/kv/shop/page_size", b"50")
        wait_for(lambda: example["get_page_size"]() == 50, "the new value")
