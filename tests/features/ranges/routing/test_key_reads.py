"""The event stream, `LISTEN`, the history and the web UI while real agents move keys into a range and back."""

import json
import signal
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain, count, islice
from typing import Any

import psycopg
import pytest

from tests.features.history.helpers import select, wait_for
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import run_in_process
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster, list_range_processes, run_command, run_ranges
from tests.framework.features.sql.agents import MANAGEMENT_TOKEN, SQL_PORT
from tests.framework.waiting import TIMEOUT_SECONDS, until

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


def connect(agent: Agent) -> psycopg.Connection[Any]:
    options = f"host={agent.address} port={SQL_PORT} user=test password={MANAGEMENT_TOKEN} dbname=discovery gssencmode=disable"
    return psycopg.connect(options, autocommit=True)


def test_stream_follows_its_key_group_and_names_what_it_is_missing(cluster: RangeCluster) -> None:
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


def read_notifications(connection: psycopg.Connection[Any]) -> Iterator[dict[str, Any]]:
    """Yield the payloads until a timeout. psycopg returns several at once if they have arrived together."""
    while notifications := list(connection.notifies(timeout=TIMEOUT_SECONDS, stop_after=1)):
        yield from (json.loads(each.payload) for each in notifications)


def test_listen_and_history_continue_through_moves(cluster: RangeCluster) -> None:
    client, values = cluster.clients[0], list[tuple[bytes]]()
    with connect(client) as connection:
        connection.execute('LISTEN "kv:recorded/"')
        receive = partial(next, read_notifications(connection))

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
    session = agent.http("PUT", "/v1/session/create", {})["ID"]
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


def test_readers_follow_a_prefix_over_several_ranges(cluster: RangeCluster) -> None:
    client, prefix = cluster.clients[0], "recorded/split/"
    token = create_token(client, "split", f'key_prefix "{prefix}z/" {{ policy = "read" }}')
    cluster.create(prefix, Depth=1)
    with (
        connect(client) as connection,
        open_stream(client, f"prefix={prefix}") as events,
    ):
        connection.execute(f'LISTEN "kv:{prefix}"')
        assert summarize(events) == ("ready", None)
        run_command(client, "range", "split", f"{prefix}m/")
        assert summarize(events) == ("reset", None)
        until(lambda: sum(row["Prefix"] == prefix for row in cluster.list_ranges()["Ranges"]) == 2, "the split", SETTLE_SECONDS)
        cluster.wait_until_healthy(prefix)

        def write(key: str, value: bytes = b"1") -> bool:
            """Write a key, also while the leaders of the ranges are being spread over the servers."""
            return until(partial(client.put, key, value), f"a write of {key}")

        notified = (payload.get("Key", "reset") for payload in read_notifications(connection))
        streamed = (data.get("Key", name) for name, data in events)
        assert next(notified) == "reset"
        # Both ranges of a split cause a reset. None follows the first change of a key.
        for reader in (notified, streamed):
            for number in count():
                write(f"{prefix}a/marker", b"%d" % number)
                if next(reader) != "reset":
                    break
        # One range has many more changes, so the indexes of the other one lag behind.
        keys = [f"{prefix}{'a' if number % 8 else 'z'}/{number}" for number in range(40)]
        with ThreadPoolExecutor(4) as pool:
            assert all(pool.map(write, keys))
        for reader in (notified, streamed):
            assert sorted(islice((key for key in reader if "marker" not in key), len(keys))) == sorted(keys)

        write(f"{prefix}z/0", b"2")
        assert connection.execute(f"SELECT count(*) FROM kv WHERE key LIKE '{prefix}%' AND value = '1'").fetchone() == (39,)
        with pytest.raises(psycopg.errors.FeatureNotSupported):
            connection.execute(f"DELETE FROM kv WHERE key LIKE '{prefix}%'")

    for agent in cluster.agents:
        wait_for(agent, f"count(DISTINCT key) FROM kv WHERE key LIKE '{prefix}%'", [(len(keys) + 1,)])
        wait_for(agent, f"value FROM kv WHERE key = '{prefix}z/0' ORDER BY time DESC LIMIT 1", [(b"2",)])
        assert not select(agent, f"key FROM kv WHERE key LIKE '{prefix}%' AND action = 'deleted'")

    def roll_back(key: str) -> int:
        return run_in_process("kv", "rollback", "-yes", key, address=f"{client.address}:{HTTP_PORT}", variables={}).code

    values = [b"paused %d" % step for step in range(4)]
    client.signal(signal.SIGSTOP)
    for value in values:
        until(partial(cluster.servers[0].put, f"{prefix}z/0", value), "a write during the pause")
    client.signal(signal.SIGCONT)
    wait_for(client, f"value FROM kv WHERE key = '{prefix}z/0' ORDER BY time DESC LIMIT 4", [(each,) for each in values[::-1]])
    last = values[-2]
    assert (roll_back(f"{prefix}z/0"), client.get(f"{prefix}z/0")) == (0, last)
    # A deleted key has no entry whose index could be compared, so the command relies on the position in its range.
    until(partial(client.http, "DELETE", f"/v1/kv/{prefix}z/0"), "the deletion")
    wait_for(client, f"action FROM kv WHERE key = '{prefix}z/0' ORDER BY time DESC LIMIT 1", [("deleted",)])
    until(lambda: roll_back(f"{prefix}z/0") == 0, "the rollback")
    assert client.get(f"{prefix}z/0") == last

    def list_recent(query: str) -> set[str]:
        changes = client.http("GET", f"/v1/internal/ui/changes?{query}")["Changes"]
        changes = [each for change in changes for each in change.get("Burst", {"Changes": [change]})["Changes"]]
        return {change["Key"] for change in changes if change.get("Key", "").startswith(prefix)}

    readable = {key for key in keys if "/z/" in key}
    everything = {*keys, f"{prefix}a/marker"}
    until(lambda: list_recent("") == list_recent("fold") == everything, "the changes of both ranges")
    until(lambda: list_recent(f"token={token}") == list_recent(f"fold&token={token}") == readable, "the readable changes")
    with open_stream(client, f"prefix={prefix}&token={token}") as events:
        assert summarize(events) == ("ready", None)
        write(f"{prefix}a/hidden")
        write(f"{prefix}z/shown")
        assert summarize(events) == ("key", f"{prefix}z/shown")

    with ExitStack() as stack:
        for process in chain.from_iterable(map(list_range_processes, cluster.servers)):
            process.suspend()
            stack.callback(process.resume)
        path = f"/v1/internal/ui/changes?token={token}"
        assert until(lambda: client.http("GET", path), "the changes")["UnavailablePrefixes"] == [prefix]
    cluster.wait_until_healthy(prefix)
