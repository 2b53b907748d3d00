"""Tables of `discovery sql`: their columns, and the requests that fill them. `docs/sql.md` lists them for users."""

import base64
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Set
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeAlias

from discovery.cli.client import Client
from discovery.cli.output import get_status, get_type
from discovery.model.duration import Duration
from discovery.model.identifiers import fold

Record: TypeAlias = dict[str, Any]
Value: TypeAlias = str | int | float | bytes | None


class Source:
    """Reader of the records of all tables. Its methods raise `RequestError`."""

    def __init__(self, client: Client, kv_prefix: str) -> None:
        self._client = client
        self._kv_prefix = kv_prefix.removeprefix("/")

    def read_list(self, path: str) -> list[Record]:
        return self._client.get(path).json() or []

    @cached_property
    def instances(self) -> list[Record]:
        """All instances with their node and checks. This endpoint needs one request, `/v1/health` one for each service."""
        return [instance for node in self.read_list("/v1/internal/ui/nodes") for instance in _list_instances(node)]

    @cached_property
    def checks(self) -> list[Record]:
        return self._client.get("/v1/health/state/any", {"status-times": True}).json() or []

    def read_instances(self, columns: Set[str]) -> list[Record]:
        if "status_since" not in columns:
            return self.instances
        checks = defaultdict(list)
        for check in self.checks:
            checks[fold(check["Node"]), fold(check["ServiceID"])].append(check)
        return [
            {**each, "Checks": checks[fold(each["Node"]), ""] + checks[fold(each["Node"]), fold(each["ID"])]}
            for each in self.instances
        ]

    def read_services(self, columns: Set[str]) -> list[Record]:
        statuses = defaultdict(list)
        if columns - {"name", "tags"}:
            for instance in self.instances:
                statuses[instance["Service"]].append(_find_worst_status(instance))
        services = self._client.get("/v1/catalog/services").json()
        return [{"Name": name, "Tags": sorted(tags or ()), "Statuses": statuses[name]} for name, tags in services.items()]

    def read_keys(self, columns: Set[str]) -> list[Record]:
        only_keys = columns <= {"key"}
        response = self._client.get(f"/v1/kv/{self._kv_prefix}", {"keys" if only_keys else "recurse": True}, accept=(200, 404))
        found = response.json() if response.status == 200 else []
        return [{"Key": key} for key in found] if only_keys else found


def _list_instances(node: Record) -> Iterable[Record]:
    checks = defaultdict(list)
    for check in node["Checks"] or ():
        checks[check["ServiceID"]].append(check)
    for service in node["Services"] or ():
        address = service["Address"] or node["Address"]
        yield {**service, "Node": node["Node"], "Address": address, "Checks": checks[""] + checks[service["ID"]]}


def _find_worst_status(instance: Record) -> str:
    statuses = {check["Status"] for check in instance["Checks"]}
    return next((status for status in ("critical", "warning") if status in statuses), "passing")


def _find_status_time(instance: Record) -> str | None:
    """Return when the last check of a passing instance passed, or else when the first check got the status of the instance."""
    status = _find_worst_status(instance)
    times: list[str] = [check.get("StatusChangedAt", "") for check in instance["Checks"] if check["Status"] == status]
    return (max(times, default="") if status == "passing" else min(times)) or None


def _decode_value(pair: Record) -> str | bytes:
    value = base64.b64decode(pair["Value"] or "")
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value


class Column(NamedTuple):
    sql_type: str
    get_value: Callable[[Record], Value]


class Table(NamedTuple):
    read: Callable[[Source, Set[str]], list[Record]]
    """Function that returns one record for each row, with the data for at least the given columns."""
    columns: Mapping[str, Column]


def _text(field: str) -> Column:
    return Column("TEXT", lambda record: record.get(field, ""))


def _text_or_null(field: str) -> Column:
    return Column("TEXT", lambda record: record.get(field) or None)


def _integer(field: str) -> Column:
    return Column("INTEGER", lambda record: record.get(field, 0))


def _json(field: str, empty: object) -> Column:
    return Column("TEXT", lambda record: json.dumps(record.get(field) or empty, ensure_ascii=False, separators=(",", ":")))


def _count(status: str) -> Column:
    return Column("INTEGER", lambda service: service["Statuses"].count(status))


_INDEXES: Final = {"create_index": _integer("CreateIndex"), "modify_index": _integer("ModifyIndex")}

TABLES: Final[Mapping[str, Table]] = {
    "nodes": Table(
        lambda source, _: source.read_list("/v1/catalog/nodes"),
        {
            "name": _text("Node"),
            "id": _text("ID"),
            "address": _text("Address"),
            "datacenter": _text("Datacenter"),
            "tagged_addresses": _json("TaggedAddresses", {}),
            "meta": _json("Meta", {}),
            **_INDEXES,
        },
    ),
    "services": Table(
        Source.read_services,
        {
            "name": _text("Name"),
            "tags": _json("Tags", []),
            "instances": Column("INTEGER", lambda service: len(service["Statuses"])),
            "passing": _count("passing"),
            "warning": _count("warning"),
            "critical": _count("critical"),
        },
    ),
    "instances": Table(
        Source.read_instances,
        {
            "service": _text("Service"),
            "id": _text("ID"),
            "node": _text("Node"),
            "address": _text("Address"),
            "port": _integer("Port"),
            "status": Column("TEXT", _find_worst_status),
            "status_since": Column("TEXT", _find_status_time),
            "kind": _text("Kind"),
            "tags": _json("Tags", []),
            "meta": _json("Meta", {}),
            **_INDEXES,
        },
    ),
    "checks": Table(
        lambda source, _: source.checks,
        {
            "node": _text("Node"),
            "id": _text("CheckID"),
            "name": _text("Name"),
            "status": _text("Status"),
            "status_since": _text_or_null("StatusChangedAt"),
            "service": _text_or_null("ServiceName"),
            "service_id": _text_or_null("ServiceID"),
            "type": _text("Type"),
            "notes": _text("Notes"),
            "output": _text("Output"),
            **_INDEXES,
        },
    ),
    "kv": Table(
        Source.read_keys,
        {
            "key": _text("Key"),
            "value": Column("TEXT", _decode_value),
            "size": Column("INTEGER", lambda pair: len(base64.b64decode(pair["Value"] or ""))),
            # SQLite has no unsigned integers.
            "flags": Column("INTEGER", lambda pair: int.from_bytes(pair["Flags"].to_bytes(8), signed=True)),
            "session": _text_or_null("Session"),
            "lock_index": _integer("LockIndex"),
            **_INDEXES,
        },
    ),
    "sessions": Table(
        lambda source, _: source.read_list("/v1/session/list"),
        {
            "id": _text("ID"),
            "name": _text("Name"),
            "node": _text("Node"),
            "behavior": _text("Behavior"),
            "ttl": Column("NUMERIC", lambda session: Duration.parse(session["TTL"]).seconds if session["TTL"] else None),
            "lock_delay": Column("NUMERIC", lambda session: Duration(session["LockDelay"]).seconds),
            "node_checks": _json("NodeChecks", []),
            "service_checks": _json("ServiceChecks", []),
            **_INDEXES,
        },
    ),
    "members": Table(
        lambda source, _: source.read_list("/v1/agent/members"),
        {
            "name": _text("Name"),
            "address": _text("Addr"),
            "port": _integer("Port"),
            "status": Column("TEXT", get_status),
            "type": Column("TEXT", get_type),
            "datacenter": Column("TEXT", lambda member: member["Tags"].get("dc", "")),
            "tags": _json("Tags", {}),
        },
    ),
}


def describe_tables() -> str:
    """Return one line for each table, with its columns."""
    return "\n".join(f"{name}({', '.join(table.columns)})" for name, table in TABLES.items())
