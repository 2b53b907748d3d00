"""Limits and races of the copies, with scripted responses."""

import json
import time
from collections.abc import Iterator
from typing import Any, cast

import pytest

from discovery.api_client.client import Client, RequestError, Response, StatusError
from discovery.api_client.endpoint import Endpoint
from discovery.features.sql.engine import Connection, Database
from discovery.features.sql.errors import SqlError, State
from discovery.features.sql.tables import Instances, catalog_copy, catalog_tables, history, instances
from discovery.features.sql.tables.catalog_copy import CatalogCopy
from discovery.features.sql.tables.history import HistoryCopy
from discovery.features.sql.tables.records import Change, Node, Service
from discovery.features.sql.tables.stream import Batch, parse_batches
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import FakeAgent

MEMORY_BYTES = 2**28


class ScriptedClient:
    """Client whose responses have the index 10. It raises the exceptions among them."""

    def __init__(self, *responses: object) -> None:
        self.responses = list(responses)
        self.cursors: list[object] = []

    def get(self, _path: str, params: dict[str, object]) -> Response:
        self.cursors.append(params.get("after"))
        if isinstance(response := self.responses.pop(0), Exception):
            raise response
        return Response(200, 10, json.dumps(response).encode(), "")


@pytest.fixture
def database() -> Iterator[Database]:
    created = Database(MEMORY_BYTES)
    yield created
    created.close()


def select(connection: Connection, query: str) -> list[Any]:
    return [value for (value,) in connection.execute(f"{query} ORDER BY 1")]


def load_catalog(database: Database, *later_responses: object) -> CatalogCopy:
    client = ScriptedClient([], [{"Node": "n", "Address": "read"}], [], *later_responses)
    copy = CatalogCopy(database.connect(), cast(Client, client))
    copy.refresh()
    return copy


def set_address(index: int, address: str) -> Batch:
    return Batch(index, [Change(index, "node", node_name="n", node=Node(node="n", address=address))], is_reset=False)


def test_event_that_is_older_than_the_read_is_ignored(database: Database) -> None:
    copy = load_catalog(database)
    for index, expected in ((10, "read"), (11, "event")):
        copy.receive(set_address(index, "event"))
        copy.refresh()
        assert select(database.connect(), "SELECT address FROM nodes") == [expected]


def test_events_and_deleted_rows_do_not_pile_up_without_statements(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_copy, "_MAX_WAITING_CHANGES", 1)
    monkeypatch.setattr(catalog_tables, "_MIN_REMOVED_ROWS", 1)
    copy = load_catalog(database)
    for index in range(11, 19):
        copy.receive(set_address(index, str(index)))
    assert database.connect().execute("SELECT rowid, address FROM _nodes") == [(0, "18")]


def test_node_that_was_hidden_loses_its_instances(database: Database) -> None:
    copy = load_catalog(database)
    for index, name in ((11, "applied"), (12, "waiting")):
        copy.refresh()
        copy.receive(
            Batch(index, [Change(index, "service", "", "n", name, service=Service(id=name, service="s"))], is_reset=False)
        )
    copy.receive(Batch(13, [Change(13, "node", node_name="N", deleted=True)], is_reset=False))
    copy.receive(set_address(14, "new"))
    copy.refresh()
    assert select(database.connect(), "SELECT id FROM instances") == []


def test_copy_from_earlier_permissions_is_never_used(database: Database) -> None:
    copy = load_catalog(database, RequestError("down"), RequestError("still down"))
    copy.invalidate()
    for _ in range(2):
        with pytest.raises(RequestError, match="down"):
            copy.refresh()


def test_incomplete_group_of_events_is_not_delivered() -> None:
    event = b'event: key\nid: 3\ndata: {"Index":3,"Kind":"key","Key":"a: b"}\n\n'
    lines = (event + b":\n\n: No cluster leader\n\n" + event).splitlines(keepends=True)
    assert list(parse_batches(lines)) == [Batch(3, [Change(3, "key", "a: b")], is_reset=False), None]


def build_page(cursor: str, *rows: tuple[int, str, str], start: int = 0, **fields: bool) -> dict[str, object]:
    """Return a response of `/v1/history/kv`. A row has the second, the key and the action."""
    records = [
        {"Time": f"2026-01-01T00:00:{second:02}Z", "Index": second, "Key": key, "Action": action, "Value": None}
        | {"Sequence": second}
        for second, key, action in rows
    ]
    return {"Rows": records, "Cursor": cursor, "More": False, "Reset": False, "Start": f"2026-01-01T00:00:{start:02}Z", **fields}


def test_history_grows_expires_and_starts_again(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "_MIN_REMOVED_ROWS", 1)
    client = ScriptedClient(
        build_page("a", (1, "x", "created"), (2, "y", "created"), More=True),
        build_page("b", (3, "x", "modified"), (4, "y", "deleted")),
        build_page("c", (9, "x", "modified"), start=5),
        build_page("d", (7, "z", "found"), Reset=True),
    )
    copy = HistoryCopy(database.connect(), "kv_history")
    for expected in ([1, 2, 3, 4], [3, 9], [7]):
        assert copy.refresh(cast(Client, client)) is None
        assert select(database.connect(), "SELECT index FROM kv_history") == expected
    assert client.cursors == [True, "a", "b", "c"]
    assert select(database.connect(), "SELECT value FROM kv_history") == [""]


def test_history_survives_an_outage_but_not_a_refusal(database: Database) -> None:
    outage = StatusError(500, b"No known Consul servers")
    first, partial = build_page("a", (1, "x", "created")), build_page("b", (2, "x", "modified"), More=True)
    client = cast(Client, ScriptedClient(first, partial, outage, StatusError(403, b"ACL not found"), outage))
    copy = HistoryCopy(database.connect(), "catalog_history")
    copy.refresh(client)
    assert copy.refresh(client) is not None
    assert select(database.connect(), "SELECT index FROM catalog_history") == [1]
    with pytest.raises(StatusError, match="403"):
        copy.refresh(client)
    copy.invalidate()
    with pytest.raises(StatusError, match="500"):
        copy.refresh(client)


def test_values_that_may_be_erased_do_not_survive_an_outage(database: Database) -> None:
    client = cast(Client, ScriptedClient(build_page("a", (1, "x", "created")), StatusError(500, b"No known Consul servers")))
    copy = HistoryCopy(database.connect(), "kv_history")
    copy.refresh(client)
    with pytest.raises(StatusError, match="500"):
        copy.refresh(client)


@pytest.mark.parametrize(("status", "reason"), [(404, "does not have this feature"), (501, "set history.retention")])
def test_table_of_a_missing_feature_gives_an_error(fake_agent: FakeAgent, status: int, reason: str) -> None:
    fake_agent.set_response("GET /v1/history/kv?after=&limit=10000", b"set history.retention", status=status)
    host, port = fake_agent.address.split(":")
    client = Client(Endpoint(host, int(port)))
    instance = Instances(MEMORY_BYTES, follows=False).open(client)
    with pytest.raises(SqlError, match=f"the table kv_history: .*{reason}") as failure:
        instance.refresh({"kv_history"}, instance.database.connect(), client)
    assert failure.value.state is State.OBJECT_NOT_IN_PREREQUISITE_STATE


def test_further_token_replaces_only_an_instance_without_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(instances, "MAX_INSTANCES", 2)
    registry = Instances(MEMORY_BYTES, follows=False)
    first, second, third = (Client(Endpoint(token=token)) for token in "abc")
    assert registry.open(first) is registry.open(first)
    unused = registry.open(second)
    with pytest.raises(SqlError) as refusal:
        registry.open(third)
    assert refusal.value.state is State.TOO_MANY_CONNECTIONS
    registry.release(unused)
    registry.open(third)
    assert [token in registry for token in "abc"] == [True, False, True]


def test_idle_instance_is_emptied_and_later_dropped(sql_agent: Agent) -> None:
    registry = Instances(MEMORY_BYTES)
    client = Client(Endpoint(sql_agent.address, HTTP_PORT))
    try:
        instance = registry.open(client)
        connection = instance.database.connect()
        for _ in range(2):
            instance.refresh({"nodes"}, connection, client)
            assert sql_agent.name in select(connection, "SELECT name FROM nodes")
            registry.drop_unused_since(time.monotonic())
            assert select(connection, "SELECT name FROM nodes") == []
        registry.release(instance)
        registry.drop_unused_since(time.monotonic())
        assert "" not in registry
    finally:
        registry.close()
