"""Names and columns of all tables, and how the records of the HTTP API become rows."""

import base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from discovery.api_client.client import Client
from discovery.api_client.members import parse_member
from discovery.syntax.duration import Duration
from discovery.validation.session_ttl import read_session_ttl

from ..results import Row
from ..types import Column, SqlType

type Record = dict[str, Any]


class Table(NamedTuple):
    columns: tuple[Column, ...]
    getters: tuple[Callable[[Record], object], ...] = ()
    """For each column, the function that takes its value from a record. Empty if the table has its own module."""
    read: Callable[[Client], list[Record]] | None = None
    """Function that returns all records, if the table is read for each statement."""

    def to_rows(self, records: Iterable[Record]) -> Iterator[Row]:
        return ([get(record) for get in self.getters] for record in records)


type _Field = tuple[SqlType, Callable[[Record], object]]


def list_columns(**types: SqlType) -> tuple[Column, ...]:
    return tuple(map(Column, types, types.values()))


def encode_json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def _define(read: Callable[[Client], list[Record]] | None, /, **fields: _Field) -> Table:
    columns = tuple(Column(name, sql_type) for name, (sql_type, _) in fields.items())
    return Table(columns, tuple(get for _, get in fields.values()), read)


def _read_list(path: str) -> Callable[[Client], list[Record]]:
    return lambda client: client.get(path).json() or []


def _read_servers(client: Client) -> list[Record]:
    return client.get("/v1/operator/raft/configuration").json()["Servers"] or []


def _read_ranges(client: Client) -> list[Record]:
    ranges: list[Record] = client.get("/v1/operator/range/list").json()["Ranges"]
    return ranges


def read_gaps(client: Client, agent: str = "") -> list[Record]:
    """Return all gaps of `agent`, or of any history. They are few, and the last one may have grown."""
    gaps: list[Record] = []
    page: Record = {"Cursor": "", "More": True}
    while page["More"]:
        page = client.get("/v1/history/gaps", {"after": page["Cursor"] or True, "agent": agent, "limit": 10_000}).json()
        gaps = page["Rows"] if page["Reset"] else gaps + page["Rows"]
    return gaps


def _text(field: str) -> _Field:
    return SqlType.TEXT, lambda record: record.get(field, "")


def _text_or_null(field: str, sql_type: SqlType = SqlType.TEXT) -> _Field:
    return sql_type, lambda record: record.get(field) or None


def _time(field: str) -> _Field:
    return _text_or_null(field, SqlType.TIMESTAMPTZ)


def _index(field: str) -> _Field:
    return SqlType.INT8, lambda record: record.get(field, 0)


def _json(field: str, empty: object) -> _Field:
    return SqlType.JSON, lambda record: encode_json(record.get(field) or empty)


def _author(field: str) -> _Field:
    return SqlType.TEXT, lambda record: record.get("Author", {}).get(field) or None


def _decode_text(record: Record) -> str | None:
    """Return the value of a key, or None if it was deleted or is not a valid text. No text of PostgreSQL contains NUL."""
    if record["Action"] == "deleted":
        return None
    value = base64.b64decode(record["Value"] or "")
    try:
        return None if b"\0" in value else value.decode()
    except UnicodeDecodeError:
        return None


_TEXT = SqlType.TEXT
_TEXTS = SqlType.TEXT_ARRAY
_JSON = SqlType.JSON
_TIME = SqlType.TIMESTAMPTZ
_INT4 = SqlType.INT4
_INT8 = SqlType.INT8
_AUTHOR: Final = {"token_accessor": _author("AccessorID"), "token_description": _author("Description"), "agent": _author("Agent")}

# fmt: off
CATALOG_TABLES: Final[Mapping[str, Table]] = {
    "nodes": Table(list_columns(
        name=_TEXT, id=_TEXT, address=_TEXT, datacenter=_TEXT, tagged_addresses=_JSON, meta=_JSON,
        create_index=_INT8, modify_index=_INT8,
    )),
    "services": Table(list_columns(name=_TEXT, tags=_TEXTS, instances=_INT8, passing=_INT8, warning=_INT8, critical=_INT8)),
    "instances": Table(list_columns(
        service=_TEXT, id=_TEXT, node=_TEXT, address=_TEXT, port=_INT4, status=_TEXT, status_since=_TIME, kind=_TEXT,
        tags=_TEXTS, meta=_JSON, create_index=_INT8, modify_index=_INT8,
    )),
    "checks": Table(list_columns(
        node=_TEXT, id=_TEXT, name=_TEXT, status=_TEXT, status_since=_TIME, service=_TEXT, service_id=_TEXT, type=_TEXT,
        notes=_TEXT, output=_TEXT, create_index=_INT8, modify_index=_INT8,
    )),
}

_KV: Final = Table(list_columns(
    key=_TEXT, value=_TEXT, data=SqlType.BYTEA, size=_INT4, flags=SqlType.NUMERIC, session=_TEXT, lock_index=_INT8,
    create_index=_INT8, modify_index=_INT8,
))
# fmt: on

STATUS_TABLE: Final = "sql_status"
FAILURE_TABLE: Final = "failure_history"
CALLERS_TABLE: Final = "callers"

TABLES: Final[Mapping[str, Table]] = {
    **CATALOG_TABLES,
    "kv": _KV,
    "sessions": _define(
        _read_list("/v1/session/list"),
        id=_text("ID"),
        name=_text("Name"),
        node=_text("Node"),
        behavior=_text("Behavior"),
        ttl=(SqlType.FLOAT8, lambda session: read_session_ttl(session["TTL"]).seconds if session["TTL"] else None),
        lock_delay=(SqlType.FLOAT8, lambda session: Duration(session["LockDelay"]).seconds),
        node_checks=(_TEXTS, lambda session: session.get("NodeChecks") or []),
        service_checks=(_TEXTS, lambda session: [check["ID"] for check in session.get("ServiceChecks") or ()]),
        create_index=_index("CreateIndex"),
        modify_index=_index("ModifyIndex"),
    ),
    "members": _define(
        _read_list("/v1/agent/members"),
        name=_text("Name"),
        address=_text("Addr"),
        port=(_INT4, itemgetter("Port")),
        status=(_TEXT, lambda item: parse_member(item).status),
        type=(_TEXT, lambda item: parse_member(item).type),
        datacenter=(_TEXT, lambda member: member["Tags"].get("dc", "")),
        tags=_json("Tags", {}),
    ),
    "servers": _define(
        _read_servers,
        node=_text("Node"),
        id=_text("ID"),
        address=_text("Address"),
        leader=(SqlType.BOOL, itemgetter("Leader")),
        voter=(SqlType.BOOL, itemgetter("Voter")),
        last_index=_index("LastIndex"),
    ),
    "ranges": _define(
        _read_ranges,
        id=_index("ID"),
        prefix=_text("Prefix"),
        start_key=_text("Start"),
        end_key=_text_or_null("End"),
        keys=_index("Keys"),
        size=_index("Size"),
        write_rate=(SqlType.FLOAT8, itemgetter("WriteRate")),
        leader=_text_or_null("Leader"),
        replicas=(_TEXTS, lambda row: [replica["Server"] for replica in row["Replicas"]]),
        state=_text("State"),
        healthy=(SqlType.BOOL, itemgetter("Healthy")),
        failure_tolerance=(_INT4, itemgetter("FailureTolerance")),
    ),
    "intentions": _define(
        _read_list("/v1/connect/intentions"),
        source=_text("SourceName"),
        destination=_text("DestinationName"),
        action=_text_or_null("Action"),
        permissions=_json("Permissions", []),
        precedence=(_INT4, itemgetter("Precedence")),
        id=_text_or_null("ID"),
        source_peer=_text_or_null("SourcePeer"),
        description=_text("Description"),
        meta=_json("Meta", {}),
        create_index=_index("CreateIndex"),
        modify_index=_index("ModifyIndex"),
    ),
    CALLERS_TABLE: _define(
        None,
        service=_text("Service"),
        datacenter=_text_or_null("Datacenter"),
        peer=_text_or_null("Peer"),
        node=_text("Node"),
        node_datacenter=_text("NodeDatacenter"),
        address=_text_or_null("Address"),
        address_node=_text_or_null("AddressNode"),
        via=_text("Via"),
        tag=_text_or_null("Tag"),
        detail=_text_or_null("Detail"),
        token_accessor=_text_or_null("AccessorID"),
        token_description=_text_or_null("TokenDescription"),
        lookups=_index("Count"),
        first_time=_time("First"),
        last_time=_time("Last"),
        is_open=(SqlType.BOOL, itemgetter("Open")),
        covered_since=_time("From"),
        is_complete=(SqlType.BOOL, itemgetter("Complete")),
    ),
    "check_history": _define(
        None,
        time=_time("Time"),
        sequence=_index("Sequence"),
        index=_index("Index"),
        node=_text("Node"),
        service=_text_or_null("ServiceName"),
        service_id=_text_or_null("ServiceID"),
        check_id=_text("CheckID"),
        old_status=_text_or_null("OldStatus"),
        status=_text_or_null("Status"),
        output=_text("Output"),
        action=_text("Action"),
        **_AUTHOR,
    ),
    "catalog_history": _define(
        None,
        time=_time("Time"),
        sequence=_index("Sequence"),
        index=_index("Index"),
        kind=_text("Kind"),
        action=_text("Action"),
        node=_text("Node"),
        service=_text_or_null("ServiceName"),
        service_id=_text_or_null("ServiceID"),
        **_AUTHOR,
    ),
    "kv_history": _define(
        None,
        time=_time("Time"),
        sequence=_index("Sequence"),
        index=_index("Index"),
        key=_text("Key"),
        action=_text("Action"),
        value=(_TEXT, _decode_text),
        **_AUTHOR,
    ),
    "object_history": _define(
        None,
        time=_time("Time"),
        sequence=_index("Sequence"),
        index=_index("Index"),
        kind=_text("Kind"),
        name=_text("Name"),
        source=_text_or_null("Source"),
        action=_text("Action"),
        **_AUTHOR,
    ),
    FAILURE_TABLE: Table(
        list_columns(start_time=_TIME, end_time=_TIME, sequence=_INT8, node=_TEXT, service=_TEXT, service_id=_TEXT)
        + list_columns(status=_TEXT, next_status=_TEXT, has_gap=SqlType.BOOL)
    ),
    "history_gaps": _define(
        read_gaps,
        start_time=_time("StartTime"),
        end_time=_time("EndTime"),
        reason=_text("Reason"),
        tables=_text_or_null("Tables", _TEXTS),
    ),
    STATUS_TABLE: Table(list_columns(index=_INT8, age_seconds=SqlType.FLOAT8, connected=SqlType.BOOL)),
}


def describe_tables() -> str:
    """Return one line for each table, with its columns."""
    return "\n".join(f"{name}({', '.join(column.name for column in table.columns)})" for name, table in TABLES.items())
