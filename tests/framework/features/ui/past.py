"""An earlier week for the history of the example shop, and a history of a million rows. Both are written into `history.db`."""

import json
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from discovery.features.history import tables
from discovery.features.history.records import CATALOG, CHECKS, KV, SECOND, TABLES, CatalogRow, CheckRow, KeyRow, ObjectRow, Row
from discovery.features.history.store import FILE_NAME
from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until

from .example import TIMEOUT_OUTPUT, fill_shop, instance, register

MINUTE, HOUR, DAY = 60 * SECOND, 3600 * SECOND, 86_400 * SECOND
HISTORY = '-hcl=history { retention = "30d", kv_prefixes = ["app/", "infra/"], max_rows = 2000000, max_bytes = 2000000000 }'
"""Flag for an agent without `-dev`, whose history is therefore a file."""
_PASSING_OUTPUT = "HTTP GET http://127.0.0.1:8080/health: 200 OK Output: ok"
_REFUSAL_OUTPUT = "HTTP GET http://127.0.0.1:8080/health: 503 Service Unavailable Output: too many connections to ledger-db"
_ALIVE_OUTPUT = "Agent alive and reachable"


class Past(NamedTuple):
    """Agent with a past, and the times of its events in microseconds since 1970. All are whole minutes."""

    agent: Agent
    start: int
    """Five days ago: the history begins."""
    outage: int
    """Nine hours ago: db-02 fails for 12 minutes, ledger from one minute later, and payments from two minutes later for 14."""
    gap: int
    """Four hours ago: nothing is recorded for 40 minutes."""
    blip: int
    """Twenty minutes ago: payments-5 is critical for two seconds."""


@contextmanager
def run_shop_with_past(directory: Path, *flags: str) -> Iterator[Past]:
    """Start a server with the example data and a past. Currently, no service but image-resizer has a critical check."""
    with run_agent(directory, "server-1", "-server", "-bootstrap", "-ui", HISTORY, *flags) as server:
        fill_shop(server)
        register(server, *(instance("ledger-db", number, group="db") for number in (1, 2)))
        yield write_past(server)


def write_past(agent: Agent) -> Past:
    """Replace the history of a running agent that has the data of `fill_shop`. Its current problems keep their times."""
    _wait_for_recorder(agent)
    now = time.time_ns() // 1000 // MINUTE * MINUTE
    past = Past(agent, start=now - 5 * DAY, outage=now - 9 * HOUR, gap=now - 4 * HOUR, blip=now - 20 * MINUTE)
    with _open_history(agent) as connection:
        present = [row for table in TABLES for row in tables.select_present(connection, table)]
        rows = [*(earlier for row in present for earlier in _begin_at(row, past.start)), *_list_events(past)]
        for table, kind in ((CHECKS, CheckRow), (CATALOG, CatalogRow), (KV, KeyRow)):
            connection.execute(f"DELETE FROM {table}")
            tables.insert(connection, table, sorted((row for row in rows if isinstance(row, kind)), key=lambda row: row.time))
        connection.execute("UPDATE totals SET complete_since = 0")
        gap = [past.gap, past.gap + 40 * MINUTE, " ".join(TABLES)]
        connection.execute("INSERT INTO gaps VALUES (NULL, ?, ?, 'agent_down', ?)", gap)
    return past


def write_short_failures(agent: Agent) -> None:
    """Write a history of half an hour, in which the two instances of `api` fail three times, but never together."""
    register(agent, instance("api", 1), instance("api", 2))
    _wait_for_recorder(agent)
    start = time.time_ns() // 1000 - 30 * MINUTE
    failures = [
        row
        for number, offset, seconds in ((1, 300, 4), (2, 320, 15), (1, 350, 15))
        for row in _fail(_check("api", number), start + offset * SECOND, seconds * SECOND, TIMEOUT_OUTPUT)
    ]
    with _open_history(agent) as connection:
        checks = [replace(row, time=start) for row in tables.select_present(connection, CHECKS)]
        connection.execute(f"DELETE FROM {CHECKS}")
        tables.insert(connection, CHECKS, [*checks, *failures])
        connection.execute(f"UPDATE {CATALOG} SET time = ?", [start])
        connection.execute("UPDATE totals SET complete_since = 0")


def _wait_for_recorder(agent: Agent) -> None:
    """Wait until the history has all earlier writes. The recorder reads the catalog and the keys separately."""
    agent.put("infra/motd", b"Welcome")
    register(agent, instance("status-page"))
    targets = ("kv?key=infra/motd", "checks?service=status-page", "catalog?service=status-page")
    until(lambda: all(agent.http("GET", f"/v1/history/{target}")["Rows"] for target in targets), "the last rows of the history")


@contextmanager
def _open_history(agent: Agent) -> Iterator[sqlite3.Connection]:
    """Return a connection with a transaction, for which the recorder waits up to five seconds."""
    with closing(sqlite3.connect(agent.data_dir / FILE_NAME, isolation_level=None, timeout=60)) as connection, connection:
        connection.execute("PRAGMA cache_size = -200000")
        connection.execute("BEGIN IMMEDIATE")
        yield connection


def _begin_at(row: Row, start: int) -> list[Row]:
    """Return the rows of an item that has existed since `start`, and has its current state at the end."""
    if isinstance(row, CatalogRow):
        return [replace(row, time=start, action="found")]
    if isinstance(row, KeyRow):
        return [row] if row.key.endswith("/pool") else [replace(row, time=start, action="found")]
    if isinstance(row, ObjectRow) or row.check_id.startswith("_"):
        return [row]
    output = _ALIVE_OUTPUT if row.check_id == "serfHealth" else _PASSING_OUTPUT
    first = replace(row, time=start, action="found", old_status="", status="passing", output=output)
    return [first] if row.status == "passing" else [first, replace(row, action="modified", old_status="passing")]


def _list_events(past: Past) -> list[Row]:
    """Return the events of the week. Their indexes are above all real ones, so that each identifies one row."""
    outage = past.outage
    rows: list[Row] = [
        *_fail(_check("search-api", 6), past.start + DAY, 3 * HOUR, "Heap 88 % of 4 GiB", "warning"),
        *_fail(_check("payments", 2), past.start + 2 * DAY, 50 * MINUTE, "Queue of refunds has 412 entries", "warning"),
        *_roll_out("payments", outage - 8 * HOUR),
        *_add_temporary_instance(outage - 3 * HOUR, outage + HOUR),
        *_change_keys(past),
        *_fail_node("db-02", past.start, outage, 12 * MINUTE),
        *_fail(_check("payments", 5), past.blip, 2 * SECOND, "dial tcp 127.0.0.1:8080: connect: connection refused"),
    ]
    for number in range(1, 7):
        rows += _fail(_check("ledger", number), outage + MINUTE + number * SECOND, 13 * MINUTE, _REFUSAL_OUTPUT)
    for number in (3, 7, 8, 13):
        rows += _fail(_check("payments", number), outage + 2 * MINUTE, 14 * MINUTE, TIMEOUT_OUTPUT)
    rows.sort(key=lambda row: row.time)
    return [replace(row, state_index=1_000_000 + number) for number, row in enumerate(rows)]


def _check(service: str, number: int) -> CheckRow:
    name = f"{service}-{number}"
    return CheckRow(
        state_index=0, action="modified", node=f"web-{number:02}", service=service, service_id=name, check_id=name,
        status="passing", output=_PASSING_OUTPUT,
    )  # fmt: skip


def _fail(check: CheckRow, start: int, duration: int, output: str, status: str = "critical") -> list[Row]:
    failure = replace(check, time=start, old_status="passing", status=status, output=output)
    return [failure, replace(check, time=start + duration, old_status=status)]


def _fail_node(node: str, joined: int, start: int, duration: int) -> list[Row]:
    check = replace(_check("", 0), node=node, service_id="", check_id="serfHealth", output=_ALIVE_OUTPUT)
    return [replace(check, time=joined, action="found"), *_fail(check, start, duration, "Agent not live or unreachable")]


def _roll_out(service: str, start: int) -> Iterator[Row]:
    """Yield three minutes of maintenance for one instance after the other."""
    for number in range(1, 13):
        check = replace(_check(service, number), check_id=f"_service_maintenance:{service}-{number}")
        begin = start + (number - 1) * 3 * MINUTE
        yield replace(check, time=begin, action="created", status="critical", output="Rolling out 4.18.0")
        yield replace(check, time=begin + 3 * MINUTE, action="deleted", old_status="critical", status="", output="")


def _add_temporary_instance(start: int, end: int) -> list[Row]:
    check = _check("payments", 13)
    row = CatalogRow(
        state_index=0, action="created", kind="service", node=check.node, service="payments", service_id="payments-13"
    )
    return [
        replace(row, time=start),
        replace(check, time=start, action="created"),
        replace(check, time=end, action="deleted", old_status="passing", status="", output=""),
        replace(row, time=end, action="deleted"),
    ]


def _change_keys(past: Past) -> Iterator[Row]:
    """Yield the cause of the outage, a pool that is too large, and its correction."""
    pool: dict[str, Any] = {"host": "ledger-db.service.consul", "port": 5432}
    for moment, size in ((past.start, 10), (past.outage - 3 * MINUTE, 800), (past.outage + 11 * MINUTE, 100)):
        action = "found" if moment == past.start else "modified"
        row = KeyRow(time=moment, state_index=0, action=action, key="", previous_index=0)
        yield replace(row, key="app/payments/pool", value=str(size).encode())
        yield replace(row, key="app/ledger/pool", value=json.dumps(pool | {"max_connections": size}, indent=2).encode())


def register_wide_service(agent: Agent) -> None:
    """Register the service `wide` of `write_many_rows`."""
    register(agent, *(instance("wide", number, group="wide") for number in range(200)))


def write_many_rows(agent: Agent, rows: int = 1_000_000) -> None:
    """Replace checks and registrations by those of a busy week. The agent must have run with `HISTORY`, and be stopped.

    A tenth of the rows belongs to the flapping check of `wide-0`, and the others to `service-0` to `service-999`.
    Call `register_wide_service` before, or the recorder adds the deregistration of `wide`.
    """
    end = time.time_ns() // 1000 - MINUTE
    start = end - 7 * DAY
    wide = [(f"wide-{number:02}", "wide", f"wide-{number}") for number in range(200)]
    others = [(f"node-{number // 20}", f"service-{number}", f"old-{number}") for number in range(1000)]

    def build_check(number: int) -> CheckRow:
        turn, place = divmod(number, 10)
        turn, other = divmod(turn * 9 + place - 1, len(others)) if place else (turn, 0)
        node, service, service_id = others[other] if place else wide[0]
        old_status, status = ("passing", "critical") if turn % 2 == 0 else ("critical", "passing")
        return CheckRow(
            time=start + (end - start) * number // rows, state_index=number, action="modified", node=node, service=service,
            service_id=service_id, check_id=service_id, old_status=old_status, status=status, output=f"Attempt {turn}: {status}",
        )  # fmt: skip

    instances = [
        CatalogRow(time=start, state_index=0, action="found", kind="service", node=node, service=service, service_id=service_id)
        for node, service, service_id in wide + others
    ]
    with _open_history(agent) as connection:
        for table in (CHECKS, CATALOG):
            connection.execute(f"DELETE FROM {table}")
        connection.execute("UPDATE totals SET complete_since = 0")
        tables.insert(connection, CATALOG, instances)
        for first in range(0, rows, 10_000):
            tables.insert(connection, CHECKS, [build_check(number) for number in range(first, min(rows, first + 10_000))])
