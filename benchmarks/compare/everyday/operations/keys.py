"""Operations on keys and sessions."""

from base64 import b64decode
from collections.abc import Generator, Iterable
from functools import partial
from typing import Any

from ..application import Application, Operation, Steps
from ..clients import Connection, expect
from ..data import create_kv_step, get_key, get_value
from .waiting import wait_for_change


def decode_values(entries: Iterable[dict[str, Any]]) -> list[bytes]:
    return [b64decode(entry["Value"]) for entry in entries]


def read_key(application: Application, query: str) -> Steps:
    while number := (yield):
        expect(decode_values((yield application.call("GET", f"/v1/kv/{get_key(number)}{query}"))), [get_value(number)])


def write_key(application: Application, flags: int, size: int) -> Steps:
    path = f"/v1/kv/app/w/{application.name}"
    application.undo("DELETE", path)
    while number := (yield):
        expect((yield application.call("PUT", f"{path}?flags={flags}" if flags else path, data := b"%*d" % (size, number))), True)
    entries = yield application.call("GET", path)
    expect((decode_values(entries), entries[0]["Flags"]), ([data], flags))


def check_and_set(application: Application) -> Steps:
    path, data = f"/v1/kv/app/cas/{application.name}", b"0"
    yield application.call("PUT", path, data)
    while number := (yield):
        expect(decode_values(entries := (yield application.call("GET", path))), [data])
        expect((yield application.call("PUT", f"{path}?cas={entries[0]['ModifyIndex']}", data := b"%d" % number)), True)
    expect((yield application.call("PUT", f"{path}?cas={entries[0]['ModifyIndex']}", b"late")), False)


def list_keys(application: Application) -> Steps:
    prefix = f"app/list/{application.name}/"
    yield application.call("PUT", "/v1/txn", [create_kv_step("set", f"{prefix}{i:02}", get_value(i)) for i in range(20)])
    application.undo("DELETE", f"/v1/kv/{prefix}?recurse")
    while number := (yield):
        expect((yield application.call("PUT", f"/v1/kv/{prefix}00", data := b"%100d" % number)), True)
        expect(decode_values((yield application.call("GET", f"/v1/kv/{prefix}?recurse"))), [data, *map(get_value, range(1, 20))])


def watch_key(application: Application) -> Steps:
    path = f"/v1/kv/app/watched/{application.name}"
    yield application.call("PUT", path, b"0")
    yield application.watch.send("GET", path)
    while number := (yield):
        yield wait_for_change(application, path)
        expect((yield application.call("PUT", path, b"%d" % number)), True)
        expect(decode_values((yield application.watch)), [b"%d" % number])


def create_session(application: Application) -> Generator[Connection, Any, str]:
    session = (yield application.call("PUT", "/v1/session/create", {"TTL": "1h", "LockDelay": "0s"}))["ID"]
    application.undo("PUT", f"/v1/session/destroy/{session}")
    return session


def lock(application: Application) -> Steps:
    path, session = f"/v1/kv/app/lock/{application.name}", (yield from create_session(application))
    count = 0
    while number := (yield):
        expect((yield application.call("PUT", f"{path}?acquire={session}", number)), True)
        expect((yield application.call("PUT", f"{path}?release={session}", number)), True)
        count += 1
    expect([(entry["LockIndex"], entry.get("Session", "")) for entry in (yield application.call("GET", path))], [(count, "")])


def renew_session(application: Application) -> Steps:
    session = yield from create_session(application)
    while (yield):
        expect([each["ID"] for each in (yield application.call("PUT", f"/v1/session/renew/{session}"))], [session])


def session_life(application: Application) -> Steps:
    while (yield):
        session = (yield application.call("PUT", "/v1/session/create", {"Name": "job", "TTL": "30s"}))["ID"]
        expect((yield application.call("PUT", f"/v1/session/destroy/{session}")), True)
    expect((yield application.call("GET", f"/v1/session/info/{session}")), [])


def write_transaction(application: Application) -> Steps:
    keys = [f"app/t/{application.name}/{i}" for i in range(8)]
    application.undo("DELETE", f"/v1/kv/app/t/{application.name}/?recurse")
    while number := (yield):
        data = b"%100d" % number
        results = (yield application.call("PUT", "/v1/txn", [create_kv_step("set", each, data) for each in keys]))["Results"]
        expect([result["KV"]["Key"] for result in results], keys)
    expect(decode_values((yield application.call("GET", f"/v1/kv/app/t/{application.name}/?recurse"))), [data] * 8)


def read_transaction(application: Application) -> Steps:
    while number := (yield):
        results = (yield application.call("PUT", "/v1/txn", [create_kv_step("get", get_key(number + i)) for i in range(64)]))[
            "Results"
        ]
        expect(decode_values(result["KV"] for result in results), [get_value(number + i) for i in range(64)])


OPERATIONS = [
    Operation("KV read", partial(read_key, query="")),
    Operation("KV read, consistent", partial(read_key, query="?consistent")),
    Operation("KV write", partial(write_key, flags=0, size=100)),
    Operation("KV write with flags", partial(write_key, flags=7, size=100)),
    Operation("KV write of 32 KiB", partial(write_key, flags=0, size=32768)),
    Operation("KV read, then cas", check_and_set),
    Operation("KV write, then list of 20", list_keys),
    Operation("KV write with a watcher", watch_key),
    Operation("lock and unlock", lock),
    Operation("session renewal", renew_session),
    Operation("session create and destroy", session_life),
    Operation("transaction of 8 writes", write_transaction),
    Operation("transaction of 64 reads", read_transaction),
]
