"""The event stream, `LISTEN`, the history and the web interface while real agents move keys into a range and back."""

import json
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

import psycopg
import pytest

from tests.cluster.agents import HTTP_PORT, TIMEOUT_SECONDS, Agent, until
from tests.features.history.test_recording import select, wait_for
from tests.features.sql.agents import MANAGEMENT_TOKEN, SQL_PORT

from .cluster import RangeCluster, run_ranges

TOKENS = f'initial_management = "{MANAGEMENT_TOKEN}" default = "{MANAGEMENT_TOKEN}"'
FLAGS = (
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}',
    '-hcl=history { retention = "1d" kv_prefixes = ["recorded/"] }',
)
Events = Iterator[tuple[str, Any]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RangeCluster]:
    created = RangeCluster(tmp_path_factory.mktemp("key-reads"), 3, clients=1, flags=FLAGS)
    created.clients[0].flags += (f"-sql-port={SQL_PORT}",)
    with run_ranges(created):
        until(lambda: created.clients[0].put("ready", b""), "the management token")
        yield created


@contextmanager
def open_stream(agent: Agent, query: str) -> Iterator[Events]:
    """Yield the name and the data of each event."""

    def parse(lines: Iterator[bytes]) -> Events:
        name = ""
        for line in lines:
            field, _, value = line.decode().strip().partition(": ")
            name = value if field == "event" else name
            if field == "data":
                yield name, json.loads(value)

    url = f"http://{agent.address}:{HTTP_PORT}/v1/events/stream?{query}"
    with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        yield parse(response)


def summarize(events: Events) -> tuple[str, object]:
    name, data = next(events)
    return name, data.get("Key") or data.get("ExcludedPrefixes")


def create_token(agent: Agent, name: str, rules: str) -> str:
    agent.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    return str(agent.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})["SecretID"])


def test_stream_follows_its_key_group_and_names_what_it_lacks(cluster: RangeCluster) -> None:
    agent = cluster.clients[0]
    token = create_token(agent, "stream", 'key_prefix "stream/ranged/shown" { policy = "read" }')
    agent.put("stream/ranged/old", b"")
    with (
        open_stream(agent, f"prefix=stream/ranged/&token={token}&kind=key") as inner,
        open_stream(agent, "prefix=stream/&kind=key") as outer,
    ):
        assert [summarize(inner), summarize(outer)] == [("ready", None)] * 2
        cluster.create("stream/ranged/")
        assert [summarize(inner), summarize(outer)] == [("reset", None), ("reset", ["stream/ranged/"])]
        for key in ("stream/ranged/hidden", "stream/ranged/shown", "stream/plain"):
            agent.put(key, b"1")
        assert [summarize(inner), summarize(outer)] == [("key", "stream/ranged/shown"), ("key", "stream/plain")]

        for secret, excluded in ((token, ["stream/ranged/"]), (create_token(agent, "nothing", 'operator = "read"'), None)):
            with open_stream(agent, f"prefix=stream/&token={secret}") as events:
                assert summarize(events) == ("ready", excluded)

        cluster.delete("stream/ranged/")
        assert [summarize(inner), summarize(outer)] == [("reset", None)] * 2
        agent.put("stream/ranged/shown", b"2")
        assert [summarize(inner), summarize(outer)] == [("key", "stream/ranged/shown")] * 2


def test_listen_and_history_continue_through_moves(cluster: RangeCluster) -> None:
    client, values = cluster.clients[0], list[tuple[bytes]]()
    connect = partial(
        psycopg.connect, host=client.address, port=SQL_PORT, user="test", password=MANAGEMENT_TOKEN, autocommit=True
    )
    with connect(dbname="discovery", gssencmode="disable") as connection:
        connection.execute('LISTEN "kv:recorded/"')

        def receive() -> dict[str, Any]:
            [notification] = connection.notifies(timeout=TIMEOUT_SECONDS, stop_after=1)
            return dict(json.loads(notification.payload))

        def write(value: bytes) -> None:
            values.append((value,))
            for key in ("recorded/plain", "recorded/ranged/a"):
                client.put(key, value)
                # Earlier notifications may still arrive.
                while receive().get("Key") != key:
                    pass
                for agent in cluster.agents:
                    wait_for(agent, f"value FROM kv WHERE key = '{key}' ORDER BY time", values)

        write(b"before")
        cluster.create("recorded/ranged/")
        assert receive() == {"Reset": True}
        write(b"ranged")
        write(b"ranged again")
        cluster.delete("recorded/ranged/")
        assert receive() == {"Reset": True}
        # That reset may be from the stream of the range. The one for all keys drops the changes before its own reset.
        for number in count():
            client.put("recorded/marker", b"%d" % number)
            if "Key" in receive():
                break
        write(b"after")
    for agent in cluster.agents:
        assert ("keys_moved",) in select(agent, "reason FROM gaps")


def test_search_and_locks_include_ranged_keys(cluster: RangeCluster) -> None:
    agent, keys = cluster.clients[0], ["ui/a", "ui/ranged/a", "ui/ranged/b", "ui/z"]
    cluster.create("ui/ranged/")
    session = until(lambda: agent.http("PUT", "/v1/session/create", {})["ID"], "a session")
    for key in keys:
        assert agent.put(f"{key}?acquire={session}", b"needle")
    token = create_token(agent, "ui", 'key_prefix "ui/" { policy = "read" } key "ui/ranged/b" { policy = "deny" }')

    def search(query: str) -> tuple[list[str], bool]:
        reply = agent.http("GET", f"/v1/internal/ui/kv-search?q=needle&{query}")
        return [match["Key"] for match in reply["Matches"]], reply["Truncated"]

    def list_locks(query: str) -> list[str]:
        return sorted(lock["Key"] for lock in agent.http("GET", f"/v1/internal/ui/locks?{query}")["Locks"])

    assert (search(""), search("limit=3"), search("prefix=ui/ranged/")) == ((keys, False), (keys[:3], True), (keys[1:3], False))
    assert list_locks("") == keys
    assert list_locks(f"token={token}") == search(f"token={token}")[0] == ["ui/a", "ui/ranged/a", "ui/z"]
