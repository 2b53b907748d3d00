"""Random data and policies, and the comparison of the SQL tables with the HTTP API.

`python -m benchmarks.parts.sql` uses it too.
"""

import base64
import json
import random
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any

import psycopg

from discovery.base.identifiers import fold
from tests.framework.waiting import until

from .agents import SqlAgent

NODES = ("db1", "DB1", "db2", "web1", "Web2", "ΟΔΟΣ", "it's")
SERVICES = ("web", "Web", "db", "db-replica", "api")
IDS = ("a", "A", "b", "c")
KEYS = ("app/a", "app/b", "app/sub/c", "secret/a", "Secret")
HISTORY = '-hcl=history { retention = "1d" kv_prefixes = ["app/", "secret/"] }'
CALLERS = "-hcl=callers { enabled = true }"

Record = dict[str, Any]
Rows = Iterable[Sequence[object]]

QUERIES = {
    "nodes": "SELECT * FROM nodes",
    "services": "SELECT * FROM services",
    "instances": "SELECT * FROM instances",
    "checks": "SELECT * FROM checks",
    "kv": "SELECT key, data, modify_index FROM kv",
    "sessions": "SELECT id, node, node_checks FROM sessions",
    "members": "SELECT name, address, port FROM members",
    "servers": "SELECT node, id, address, leader, voter FROM servers",
    "ranges": "SELECT id, prefix FROM ranges",
    "intentions": "SELECT source, destination, action, precedence FROM intentions",
    "callers": "SELECT service, node, via, tag, token_accessor, lookups, last_time, is_open FROM callers",
    "check_history": "SELECT time, index, node, check_id, status, output, action FROM check_history",
    "catalog_history": "SELECT time, index, kind, action, node, service FROM catalog_history",
    "kv_history": "SELECT time, index, key, action, value, token_accessor, token_description, agent FROM kv_history",
    "object_history": "SELECT time, index, kind, name, action, token_accessor, token_description, agent FROM object_history",
    "failure_history": "SELECT service, lower(service_id), status FROM failure_history WHERE end_time IS NULL",
    "history_gaps": "SELECT start_time, reason FROM history_gaps",
}
CATALOG = ("nodes", "services", "instances", "checks")


def change_catalog(agent: SqlAgent, rng: random.Random) -> None:
    """Register, rename or remove something. The agent may reject it."""
    node, service_id, check_id = rng.choice(NODES), rng.choice(IDS), rng.choice(IDS)
    if rng.random() < 0.2:
        removed = rng.choice([{}, {"ServiceID": service_id}, {"CheckID": check_id}])
        agent.status_of("PUT", "/v1/catalog/deregister", {"Node": node, **removed})
        return
    body: Record = {"Node": node, "Address": f"10.0.0.{rng.randrange(3)}", "NodeMeta": {"zone": rng.choice("ab")}}
    if rng.random() < 0.1:
        body["ID"] = "11111111-2222-3333-4444-555555555555"
    if has_service := rng.random() < 0.7:
        service = {"ID": service_id, "Service": rng.choice(SERVICES), "Port": rng.randrange(9), "Meta": {"v": rng.choice('1"')}}
        body["Service"] = service | {"Tags": rng.sample(["x", "y", 'z,"'], rng.randrange(3)), "Address": rng.choice(["", "::1"])}
    if rng.random() < 0.7:
        check = {"CheckID": check_id, "Name": "probe", "Status": rng.choice(["passing", "passing", "warning", "critical"])}
        body["Check"] = check | {"ServiceID": service_id if has_service else "", "Output": rng.choice(["", "ä\n"])}
    agent.status_of("PUT", "/v1/catalog/register", body)


def fill(agent: SqlAgent, rng: random.Random) -> None:
    """Give each table some rows."""
    for _ in range(60):
        change_catalog(agent, rng)
    for key in KEYS:
        agent.put(key, key.encode())
    for service in SERVICES:
        agent.http("GET", f"/v1/health/service/{service}?tag=x")
    agent.http("PUT", "/v1/session/create", {})
    for source, destination in (("web", "db"), ("api", "web")):
        agent.http("PUT", f"/v1/connect/intentions/exact?source={source}&destination={destination}", {"Action": "allow"})


def create_rules(rng: random.Random) -> str:
    rules = {'operator = "read"'} if rng.random() < 0.5 else set()
    chosen = {}
    for resource, names in (("node", NODES), ("service", SERVICES), ("key", KEYS), ("session", NODES)):
        chosen[f'{resource}_prefix ""'] = rng.choice(["read", "read", "deny"])
        for name in rng.sample(names, rng.randrange(4)):
            header = rng.choice([f'{resource} "{name}"', f'{resource}_prefix "{name[:2]}"'])
            chosen[header] = rng.choice(["read", "write", "deny"])
    return "\n".join([*rules, *(f'{header} {{ policy = "{policy}" }}' for header, policy in chosen.items())])


def wait_for_equality(agent: SqlAgent, connection: psycopg.Connection[Any], token: str, tables: Iterable[str]) -> None:
    """Wait until each table has the rows that HTTP returns for the token. Raises `AssertionError` with the difference."""

    def compare(table: str) -> None:
        difference: list[Counter[str]] = []

        def is_equal() -> bool:
            actual, expected = _count(_query(connection, table)), _count(_read_expected(agent, token, table))
            difference[:] = actual - expected, expected - actual
            return actual == expected

        try:
            until(is_equal, f"{table} to equal the HTTP API")
        except AssertionError as error:
            raise AssertionError(f"{error}; only in SQL, only in HTTP: {difference}") from None

    for table in tables:
        compare(table)


def compare_random_policies(agent: SqlAgent, seeds: Iterable[int]) -> None:
    for seed in seeds:
        token = agent.create_token(rules := create_rules(random.Random(seed)))["SecretID"]
        with agent.connect(token) as connection:
            try:
                wait_for_equality(agent, connection, token, QUERIES)
            except AssertionError as error:
                raise AssertionError(f"seed {seed}: {error}\n{rules}") from None


class _Denied(Exception):
    """The token may not use an endpoint at all."""


def _count(rows: Rows) -> Counter[str]:
    def encode(value: datetime | bytes) -> object:
        return value.timestamp() if isinstance(value, datetime) else value.hex()

    return Counter(json.dumps(row, default=encode, sort_keys=True) for row in rows)


def _query(connection: psycopg.Connection[Any], table: str) -> Rows:
    try:
        return connection.execute(QUERIES[table].encode()).fetchall()
    except psycopg.errors.InsufficientPrivilege:
        return [["denied"]]


def _read_expected(agent: SqlAgent, token: str, table: str) -> Rows:
    try:
        return list(getattr(_HttpTables(agent, token), table)())
    except _Denied:
        return [["denied"]]


def _parse_time(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text) if text else None


def _list_author(row: Record) -> list[str | None]:
    return [row.get("Author", {}).get(name) or None for name in ("AccessorID", "Description", "Agent")]


def _pick(record: Record, fields: str) -> list[Any]:
    return [record[field] for field in fields.split()]


class _HttpTables:
    """One method for each of `QUERIES`, which returns its rows from the HTTP API."""

    def __init__(self, agent: SqlAgent, token: str) -> None:
        self._agent = agent
        self._token = token

    def nodes(self) -> Rows:
        for node in self._get("/v1/catalog/nodes"):
            maps = node["TaggedAddresses"] or {}, node["Meta"] or {}
            yield [*_pick(node, "Node ID Address Datacenter"), *maps, *_pick(node, "CreateIndex ModifyIndex")]

    def services(self) -> Rows:
        instances = list(self.instances())
        for summary in self._get("/v1/internal/ui/services"):
            statuses = [row[5] for row in instances if row[0] == summary["Name"]]
            counts = map(statuses.count, ("passing", "warning", "critical"))
            yield [summary["Name"], sorted(summary["Tags"] or ()), summary["InstanceCount"], *counts]

    def instances(self) -> Rows:
        visible = {(check["Node"], check["CheckID"]) for check in self._get("/v1/health/state/any")}
        for entry in (entry for entries in self._get("/v1/health/services").values() for entry in entries):
            node, service = entry["Node"], entry["Service"]
            checks = [check for check in entry["Checks"] if (check["Node"], check["CheckID"]) in visible]
            status = max((check["Status"] for check in checks), key=["passing", "warning", "critical"].index, default="passing")
            times = sorted(check["StatusChangedAt"] for check in checks if check["Status"] == status) or [None]
            yield [
                *(*_pick(service, "Service ID"), node["Node"], service["Address"] or node["Address"], service.get("Port", 0)),
                *(status, _parse_time(times[-1 if status == "passing" else 0]), service.get("Kind", "")),
                *(service["Tags"] or [], service["Meta"] or {}, *_pick(service, "CreateIndex ModifyIndex")),
            ]

    def checks(self) -> Rows:
        # A check can have an earlier spelling of its node. The table omits it if the rules deny the current one.
        nodes = {fold(node["Node"]) for node in self._get("/v1/catalog/nodes")}
        for check in (each for each in self._get("/v1/health/state/any", "status-times") if fold(each["Node"]) in nodes):
            yield [
                *(*_pick(check, "Node CheckID Name Status"), _parse_time(check["StatusChangedAt"])),
                *(check["ServiceName"] or None, check["ServiceID"] or None),
                *_pick(check, "Type Notes Output CreateIndex ModifyIndex"),
            ]

    def kv(self) -> Rows:
        pairs = self._get("/v1/kv/", "recurse")
        return ([pair["Key"], base64.b64decode(pair["Value"] or ""), pair["ModifyIndex"]] for pair in pairs)

    def sessions(self) -> Rows:
        return (_pick(session, "ID Node NodeChecks") for session in self._get("/v1/session/list"))

    def members(self) -> Rows:
        return (_pick(member, "Name Addr Port") for member in self._get("/v1/agent/members"))

    def servers(self) -> Rows:
        servers = self._get("/v1/operator/raft/configuration")["Servers"]
        return (_pick(server, "Node ID Address Leader Voter") for server in servers)

    def ranges(self) -> Rows:
        return (_pick(row, "ID Prefix") for row in self._get("/v1/operator/range/list")["Ranges"])

    def intentions(self) -> Rows:
        return (_pick(each, "SourceName DestinationName Action Precedence") for each in self._get("/v1/connect/intentions"))

    def callers(self) -> Rows:
        for row in self._get("/v1/callers")["Callers"]:
            yield [
                *_pick(row, "Service Node Via Tag"),
                row["AccessorID"] or None,
                row["Count"],
                _parse_time(row["Last"]),
                row["Open"],
            ]

    def check_history(self) -> Rows:
        for start, row in self._list_history("checks"):
            yield [*start, *_pick(row, "Node CheckID"), row["Status"] or None, *_pick(row, "Output Action")]

    def catalog_history(self) -> Rows:
        for start, row in self._list_history("catalog"):
            yield [*start, *_pick(row, "Kind Action Node"), row["ServiceName"] or None]

    def kv_history(self) -> Rows:
        for start, row in self._list_history("kv"):
            value = None if row["Action"] == "deleted" else base64.b64decode(row["Value"] or "").decode()
            yield [*start, *_pick(row, "Key Action"), value, *_list_author(row)]

    def object_history(self) -> Rows:
        for start, row in self._list_history("objects"):
            yield [*start, *_pick(row, "Kind Name Action"), *_list_author(row)]

    def failure_history(self) -> Rows:
        """Return the failures that last, from the newest row of each check and instance."""

        def list_present(table: str, name: str) -> list[Record]:
            rows = sorted(
                (row for _, row in self._list_history(table)), key=lambda row: (row["Sequence"], row["Action"] != "deleted")
            )
            newest = {(row["Node"].lower(), row[name].lower()): row for row in rows}
            return [row for row in newest.values() if row["Action"] != "deleted"]

        checks = list_present("checks", "CheckID")
        for row in list_present("catalog", "ServiceID"):
            node, instance = row["Node"].lower(), row["ServiceID"].lower()
            own = {
                each["Status"] for each in checks if each["Node"].lower() == node and each["ServiceID"].lower() in ("", instance)
            }
            if instance and (problems := own & {"critical", "warning"}):
                yield [row["ServiceName"], instance, min(problems)]

    def history_gaps(self) -> Rows:
        return ([_parse_time(gap["StartTime"]), gap["Reason"]] for gap in self._get("/v1/history/gaps")["Rows"])

    def _list_history(self, name: str) -> Iterator[tuple[Sequence[object], Record]]:
        for row in self._get(f"/v1/history/{name}", "limit=10000")["Rows"]:
            yield (_parse_time(row["Time"]), row["Index"]), row

    def _get(self, path: str, query: str = "") -> Any:
        status, _, body = self._agent.status_of("GET", f"{path}?token={self._token}&{query}")
        if status == 403:
            raise _Denied
        return [] if status == 404 and path == "/v1/kv/" else json.loads(body)
