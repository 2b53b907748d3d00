"""Keys and lookups in both forms, and the short examples of the page."""

import uuid
from contextlib import closing
from typing import Any

import pytest

from discovery_client import Address, AsyncClient, Client, NoInstance, PermissionDenied

from .helpers import finish
from .servers import TOKEN, Server, read_examples, with_long_consul


@pytest.mark.parametrize("form", [Client, AsyncClient])
@with_long_consul
async def test_keys_are_written_read_listed_and_deleted(server: Server, name: str, form: Any) -> None:
    client = form(server.address, token=TOKEN)
    kv, key = client.kv, f"{name}/a b?#é"
    assert [await finish(result) for result in (kv.get(key), kv.get(key, 4), kv.list(name))] == [None, 4, {}]
    assert [await finish(kv.check_and_set(key, '["ü"]', index=0, flags=7)) for _ in range(2)] == [True, False]
    entry = await finish(kv.get_entry(key, datacenter="dc1"))
    assert (entry.json(), entry.flags, await finish(kv.list(name))) == (["ü"], 7, {key: entry})
    assert [await finish(kv.check_and_set(key, "", index=entry.modify_index)) for _ in range(2)] == [True, False]
    assert await finish(kv.get(key, "default")) == ""
    for other in (f"{name}/folder/", f"{name}/folder/b", f"{name}-other/c"):
        await finish(kv.put(other, b"1"))
    assert await finish(kv.get_settings(name)) == {"a b?#é": "", "folder/b": "1"}
    assert await finish(kv.get_settings(f"{name}//folder")) == {"b": "1"}
    await finish(kv.delete(key))
    await finish(kv.delete(f"{name}/f", recurse=True))
    assert list(await finish(kv.list(name))) == [f"{name}-other/c"]
    await finish(client.close())


def test_both_forms_have_the_same_methods() -> None:
    def list_names(owner: object) -> set[str]:
        return {name for name in dir(owner) if not name.startswith("_")}

    first, second = Client(), AsyncClient()
    for one, other in ((first, second), (first.kv, second.kv), (first.services, second.services)):
        assert list_names(one) == list_names(other)


@with_long_consul
def test_error_raises_instead_of_returning_the_default(server: Server, name: str) -> None:
    with server.connect_synchronously(str(uuid.uuid4())) as client:
        with pytest.raises(PermissionDenied):
            client.kv.get(name, "default")
        for key in ("", "/a"):
            with pytest.raises(ValueError, match="invalid key"):
                client.kv.delete(key, recurse=True)
        number: Any = 4
        with pytest.raises(TypeError, match="expected str or bytes"):
            client.kv.put(name, number)


@with_long_consul
def test_synchronous_watch_yields_each_change(server: Server, name: str) -> None:
    with server.connect_synchronously() as client, closing(client.kv.watch_prefix(name)) as trees:
        assert next(trees) == {}
        client.kv.put(name, "1")
        assert next(trees)[name].text == "1"


@with_long_consul
def test_address_is_that_of_a_healthy_instance(server: Server, name: str) -> None:
    server.register(name, 1, "critical")
    with server.connect_synchronously() as client:
        with pytest.raises(NoInstance, match=f"{name} has no healthy instance"):
            client.services.address(name)
        server.register(name, 2, "warning", Weights={"Passing": 1, "Warning": 0})
        assert client.services.address(name) == ("127.0.0.1", 2)
        server.register(name, 3, Address="::1")
        assert {client.services.address(name) for _ in range(10)} == {Address("::1", 3)}
        assert str(client.services.address(name)) == "[::1]:3"


@with_long_consul
async def test_short_examples_of_the_page_work(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", server.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", TOKEN)
    examples = dict[str, Any]()
    keys = ("Read settings from the KV store", "Update a key atomically", "Watch keys and services")
    for heading in (*keys, "Look up a service address", "Hold a lock", "Call any other endpoint"):
        for code in read_examples(heading):
            exec(code, examples)
    assert (examples["color"], examples["workers"], examples["settings"]) == ("blue", 4, {"color": "blue"})
    assert (await examples["read_color"](), examples["event"]["Name"]) == ("blue", "deploy")
    examples["wait_for_color"]("blue")
    for _ in range(2):
        examples["count_visit"]()
    assert examples["client"].kv.get("visits") == "2"
    server.register("postgres", 5432, Tags=["primary"])
    assert examples["create_database_url"]() == "postgresql://shop@127.0.0.1:5432/shop"
    pages: dict[int, int] = {}
    examples["run_alone"](pages.__setitem__)
    assert list(pages) == [0, 1, 2]
    assert pages[0] > 0


@with_long_consul
def test_forgotten_token_does_not_look_like_an_empty_directory(server: Server, name: str) -> None:
    token = server.create_token(name, f'key_prefix "{name}/" {{ policy = "read" }}')
    with server.connect_synchronously(token) as client, server.connect_synchronously("") as anonymous:
        assert client.kv.get_settings(name) == {}
        server.http("PUT", f"/v1/kv/{name}/color", b"blue")
        with pytest.raises(PermissionDenied):
            anonymous.kv.get_settings(name)


@with_long_consul
def test_value_that_cannot_be_decoded_is_reported_with_its_key(server: Server, name: str) -> None:
    with closing(server.connect_synchronously()) as client:
        client.kv.put(f"{name}/logo", b"a\xff")
        client.kv.put(f"{name}/color", "blue")
        for read in (lambda: client.kv.get_settings(name), lambda: client.kv.get(f"{name}/logo")):
            with pytest.raises(UnicodeDecodeError, match=f"{name}/logo"):
                read()
        for key, entry in client.kv.list(name).items():
            with pytest.raises(ValueError, match=key):
                entry.json()
