"""`failure_history` against a model that looks at all instances after each generated event, and the order of the history."""

import random
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from unittest.mock import MagicMock, Mock

import pytest

from discovery.features.history.records import SECOND
from discovery.features.sql.engine import Connection, Database
from discovery.features.sql.errors import SqlError
from discovery.features.sql.errors import State as SqlState
from discovery.features.sql.tables import TABLES, failures
from discovery.features.sql.tables.history import CREATE_FOLD, NEVER
from tests.features.history.reading.rig import ALL_NODES, identify
from tests.features.sql.examples import ago, expand_panel, run
from tests.framework.plugins.tiers import split_cases
from tests.unit.state.store_helpers import check, serf, service

from ..recorded_cluster import RETENTION_SECONDS, RecordedCluster, Tables, run_cluster

START = datetime(2030, 1, 31, tzinfo=UTC)
NODES, IDS, SERVICES = ("n1", "n2", "n3"), ("a", "b"), ("web", "db")
PROBLEMS = ("maintenance", "critical", "warning")
PERIODS = "SELECT node, service, service_id, status, start_time, end_time, next_status FROM failure_history"
RULES = (ALL_NODES, 'node "n3" { policy = "deny" }', 'service "web" { policy = "read" }')
IsReadable = Callable[[str, str], bool]


def at(second: float) -> datetime:
    return START + timedelta(seconds=second)


class State(NamedTuple):
    """Service by node and instance; and instance, service and state by node and check."""

    instances: dict[tuple[str, str], str]
    checks: dict[tuple[str, str], tuple[str, str, str]]

    def copy(self) -> State:
        return State(dict(self.instances), dict(self.checks))

    def list_statuses(self, is_readable: IsReadable) -> dict[tuple[str, str, str], str]:
        statuses = {}
        for (node, instance), name in self.instances.items():
            own = [row for (where, _), row in self.checks.items() if where == node and row[0] in ("", instance)]
            states = {state for _, check_service, state in own if is_readable(node, check_service)}
            if is_readable(node, name):
                statuses[node, name, instance] = next((each for each in PROBLEMS if each in states), "passing")
        return statuses


class Script:
    """Generated events, which change the cluster and the model. `moments` has the time and the model after each."""

    def __init__(self, cluster: RecordedCluster, seed: int, *, sets_clock_back: bool) -> None:
        self.cluster, self._random, self._sets_clock_back = cluster, random.Random(seed), sets_clock_back
        self._state, self._backup = State({}, {}), State({}, {})
        self.moments: list[tuple[datetime, State]] = []
        self._waits: list[tuple[int, tuple[str, str]]] = []
        """Moment and key of each check that came with its instance, and was critical."""
        self.second = 0
        cluster.set_time(START)
        cluster.save()

    def step(self) -> None:
        cluster, draw = self.cluster, self._random.random()
        if draw < 0.1:
            cluster.record()
            cluster.restart_recorder()
        self.second += -1000 if draw < 0.02 and self._sets_clock_back else self._random.choice([2, 3, 20])
        cluster.set_time(at(self.second))
        if draw < 0.02:
            # The recorder notices the step of the clock with its next row.
            cluster.register(f"other{len(self.moments)}")
        elif draw < 0.06:
            cluster.restore()
            self._state = self._backup.copy()
        elif draw < 0.1:
            cluster.save()
            self._backup = self._state.copy()
        elif draw < 0.25:
            self._deregister()
        else:
            self._register()
        self.moments.append((at(self.second), self._state))
        self._state = self._state.copy()
        if draw < 0.1 or self._random.random() < 0.3:
            cluster.record()

    def _register(self) -> None:
        choose, (instances, checks) = self._random.choice, self._state
        node, instance, fields = choose(NODES), choose(IDS), dict[str, Any]()
        former = instances.get((node, instance))
        if self._random.random() < 0.3:
            instances[node, instance] = choose(SERVICES)
            fields["service"] = service(instances[node, instance], id=instance, port=choose([1, 2]))
        owner = choose(["", instance, instance]) if (node, instance) in instances else ""
        maintenance = f"_service_maintenance:{owner}" if owner else "_node_maintenance"
        name = choose(["x", "y", f"own-{owner}"] * 4 + [maintenance])
        status = "critical" if name == maintenance else choose(["passing"] * 3 + ["warning", "critical"])
        if self._random.random() < 0.85:
            is_new = (
                owner and former != instances[node, owner] and checks.get((node, name), ())[:2] != (owner, instances[node, owner])
            )
            if is_new and status == "critical" and name != maintenance:
                self._waits.append((len(self.moments), (node, name)))
            checks[node, name] = (owner, instances.get((node, owner), ""), "maintenance" if name == maintenance else status)
            fields["check"] = check(name, status, service_id=owner)
        self.cluster.register(node, **fields)

    def _deregister(self) -> None:
        choose, (instances, checks) = self._random.choice, self._state
        node = choose(NODES)
        if checks and self._random.random() < 0.6:
            del checks[key := choose(sorted(checks))]
            self.cluster.deregister(key[0], check=key[1])
            return
        instance = choose([*IDS, ""])
        self.cluster.deregister(node, service=instance)
        self._state = State(
            {key: name for key, name in instances.items() if key[0] != node or instance not in ("", key[1])},
            {key: row for key, row in checks.items() if key[0] != node or instance not in ("", row[0])},
        )

    def list_moments(self) -> list[tuple[datetime, State]]:
        """Return `moments`, with the state `starting` for each wait that has ended within a minute."""
        moments = [(time, state.copy()) for time, state in self.moments]
        for first, key in self._waits:
            start, row = moments[first][0], self.moments[first][1].checks[key]
            last = next((each for each in range(first, len(moments)) if self.moments[each][1].checks.get(key) != row), None)
            if last and moments[last][0] - start <= timedelta(minutes=1):
                for _, state in moments[first:last]:
                    state.checks[key] = (row[0], row[1], "starting")
        return moments

    def list_periods(self, is_readable: IsReadable, since: datetime) -> list[tuple[Any, ...]]:
        periods: list[tuple[Any, ...]] = []
        failing: dict[tuple[str, str, str], tuple[str, datetime]] = {}
        for time, state in self.list_moments():
            statuses = state.list_statuses(is_readable)
            for instance, (status, start) in list(failing.items()):
                if statuses.get(instance) != status:
                    del failing[instance]
                    periods.append((*instance, status, start, max(start, time), statuses.get(instance, "deregistered")))
            failing = {instance: (status, time) for instance, status in statuses.items() if status != "passing"} | failing
        periods += [(*instance, *rest, None, None) for instance, rest in failing.items()]
        return [(*row[:4], max(row[4], since), *row[5:]) for row in periods if row[5] is None or row[5] > since]


@pytest.fixture
def cluster() -> Iterator[RecordedCluster]:
    with run_cluster() as running:
        yield running


def perform(cluster: RecordedCluster, second: float, action: Callable[..., object], *arguments: Any, **fields: Any) -> None:
    cluster.set_time(at(second))
    action(*arguments, **fields)
    cluster.record()


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 4), exhaustive=range(4, 20)))
def test_periods_equal_the_model(cluster: RecordedCluster, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Odd seeds set the clock back, and even ones let rows expire."""
    monkeypatch.setattr(failures, "_MIN_REMOVED_ROWS", 20)
    monkeypatch.setattr(failures, "_SLICE_ROWS", 100)
    script = Script(cluster, seed, sets_clock_back=bool(seed % 2))
    readers: dict[Tables, IsReadable] = {
        Tables(cluster): lambda _node, _service: True,
        Tables(cluster, identify(*RULES)): lambda node, name: node != "n3" and name != "db",
    }
    for count in (150, 1, 150):
        for _ in range(count):
            script.step()
        cluster.record()
        if not seed % 2:
            cluster.writer.expire(cluster.now + (RETENTION_SECONDS - 1500) * SECOND)
        since = datetime.fromisoformat(max(cluster.read(table, limit=1)["Start"] for table in ("checks", "catalog")))
        for tables, is_readable in readers.items():
            expected = script.list_periods(is_readable, since)
            assert sorted(tables.query(PERIODS), key=repr) == sorted(expected, key=repr)
    assert len(script.list_periods(lambda _node, _service: True, since)) > 10


def test_endpoint_for_health_agrees_with_the_model(cluster: RecordedCluster) -> None:
    script = Script(cluster, 3, sets_clock_back=False)
    for _ in range(300):
        script.step()
    cluster.record()
    for name in SERVICES:
        # So short a period combines no rows, because it lasts one second.
        for time, state in script.list_moments()[::3]:
            moment, found = round(time.timestamp() * SECOND) + 1, dict[tuple[str, str], set[str]]()
            for row in cluster.read("health", service=name, since=moment, until=moment)["Rows"]:
                found.setdefault((row["Node"], row["ServiceID"]), set()).add(row["State"])
            assert {
                (node, name, instance): next((each for each in PROBLEMS if each in own | found.get((node, ""), set())), "passing")
                for (node, instance), own in found.items()
                if "registered" in own
            } == {key: status for key, status in state.list_statuses(lambda _node, _service: True).items() if key[1] == name}


@pytest.mark.parametrize(("end", "is_failure"), [(70, False), (71, True)])
def test_short_wait_for_the_first_result_is_removed(cluster: RecordedCluster, end: int, is_failure: bool) -> None:
    perform(cluster, 10, cluster.register, service=service(id="a"), check=check("x", "critical", service_id="a"))
    perform(cluster, 20, cluster.register, service=service(id="a", port=2))
    tables, query = Tables(cluster), "SELECT start_time, end_time FROM failure_history"
    assert tables.query(query) == [(at(10), None)]
    perform(cluster, end, cluster.register, check=check("x", "passing", service_id="a"))
    assert tables.query(query) == [(at(10), at(end))] * is_failure
    rows = cluster.read("health", service="web", since=round(at(30).timestamp() * SECOND))["Rows"]
    assert {row["State"] for row in rows} == {"registered", "critical" if is_failure else "starting"}


def test_period_tells_whether_a_gap_touches_it(cluster: RecordedCluster) -> None:
    perform(cluster, 0, cluster.register, service=service())
    for second, status in ((10, "critical"), (20, "warning")):
        perform(cluster, second, cluster.register, check=serf(status))
    cluster.save()
    perform(cluster, 30, cluster.register, check=serf("critical"))
    perform(cluster, 40, cluster.register, "other")
    perform(cluster, 50, cluster.restore)
    perform(cluster, 60, cluster.register, check=serf("critical"))
    tables, query = Tables(cluster), "SELECT start_time, has_gap FROM failure_history ORDER BY sequence"
    later = [(at(30), True), (at(50), True), (at(60), False)]
    assert tables.query(query) == [(at(10), False), (at(20), False), *later]
    cluster.writer.expire(round(at(RETENTION_SECONDS + 25).timestamp() * SECOND))
    assert tables.query(query) == [(at(20), True), *later]


def test_service_that_a_restore_renames_ends_for_its_readers(cluster: RecordedCluster) -> None:
    perform(cluster, 0, cluster.register, service=service("db", id="a"), check=serf("critical"))
    cluster.save()
    perform(cluster, 10, cluster.register, service=service("web", id="a"))
    perform(cluster, 20, cluster.restore)
    assert Tables(cluster, identify(*RULES)).query(PERIODS) == [("n1", "web", "a", "critical", at(10), at(20), "deregistered")]


@pytest.mark.parametrize("name", ["DB1", "ΟΔΟΣ-1", "İzmir"])
def test_node_may_change_its_spelling(cluster: RecordedCluster, name: str) -> None:
    perform(cluster, 0, cluster.register, name, service=service(), check=serf("critical"))
    perform(cluster, 10, cluster.register, name.lower(), "10.0.0.2", check=serf())
    assert Tables(cluster).query(PERIODS) == [(name, "web", "web", "critical", at(0), at(10), "passing")]


def test_rows_of_two_recorders_are_not_combined(cluster: RecordedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    read = cluster.read
    monkeypatch.setattr(cluster, "read", lambda table, *rest, **fields: read(table, *rest, **fields) | {"Node": table})
    with pytest.raises(SqlError, match="different servers"):
        Tables(cluster).query(PERIODS)


@pytest.mark.parametrize("is_first", [True, False])
def test_unfinished_table_is_never_read(cluster: RecordedCluster, is_first: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another connection reads before each slice, and the third slice fails."""
    script, tables = Script(cluster, 3, sets_clock_back=False), Tables(cluster)
    for count in range(150):
        script.step()
        if count == 50 and not is_first:
            tables.query(PERIODS)
    cluster.record()
    execute, reader, slices = Connection.execute, tables._instance.database.connect(), list[object]()

    def intercept(connection: Connection, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        if sql == failures._ADD_PERIODS:
            with pytest.raises(SqlError, match="being rebuilt"):
                run(reader, PERIODS)
            slices.append(parameters)
            if len(slices) == 3:
                raise SqlError(SqlState.OUT_OF_MEMORY, "out of memory")
        return execute(connection, sql, parameters)

    with monkeypatch.context() as patch:
        patch.setattr(failures, "_SLICE_ROWS", 10)
        patch.setattr(Connection, "execute", intercept)
        with pytest.raises(SqlError, match="out of memory"):
            tables.query(PERIODS)
    with pytest.raises(SqlError, match="being rebuilt"):
        run(reader, PERIODS)
    expected = script.list_periods(lambda _node, _service: True, START)
    assert sorted(tables.query(PERIODS), key=repr) == sorted(expected, key=repr)


ALL_CHANGES = """SELECT subject FROM (
    SELECT sequence, value AS subject FROM kv_history UNION ALL SELECT sequence, check_id FROM check_history
    UNION ALL SELECT sequence, service_id FROM catalog_history WHERE kind = 'service') AS changes ORDER BY sequence, subject"""


@pytest.mark.parametrize("step_seconds", [0, -1, -100, -40_000_000])
def test_sequence_is_the_order_whatever_the_clock_does(cluster: RecordedCluster, step_seconds: int) -> None:
    perform(cluster, 0, cluster.set, "config/a", b"9")
    cluster.save()
    perform(cluster, step_seconds, cluster.register, check=check("8"))
    perform(cluster, 2 * step_seconds, cluster.set, "config/a", b"7")
    cluster.restart_recorder()
    # One reply has all three.
    cluster.set_time(at(3 * step_seconds))
    cluster.register(check=check("6"))
    cluster.register(service=service("5"))
    cluster.register(check=check("4"))
    cluster.record()
    perform(cluster, 4 * step_seconds, cluster.restore)
    assert "".join(subject for (subject,) in Tables(cluster).query(ALL_CHANGES)) == "987654" + "4568" + "9"


def test_deletion_after_the_clock_was_set_back_ends_its_period(cluster: RecordedCluster) -> None:
    """Its time is the lowest of the history, which the copies take for the start."""
    perform(cluster, 0, cluster.register, service=service(), check=serf("critical"))
    perform(cluster, -100, cluster.deregister, "n1")
    assert Tables(cluster).query(PERIODS) == [("n1", "web", "web", "critical", at(0), at(0), "deregistered")]


def test_history_continues_after_a_clock_that_was_far_ahead(cluster: RecordedCluster) -> None:
    year = 365 * 86_400
    perform(cluster, 0, cluster.register, service=service(), check=serf())
    for second, status in ((year, "warning"), (year + 10, "critical")):
        perform(cluster, second, cluster.register, check=serf(status))
    cluster.writer.expire(cluster.now + RETENTION_SECONDS * SECOND - 1)
    for second, status in ((100, "passing"), (110, "critical"), (120, "passing")):
        perform(cluster, second, cluster.register, check=serf(status))
    assert ("n1", "web", "web", "critical", at(110), at(120), "passing") in Tables(cluster).query(PERIODS)


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "instances", "owner"), [(1000, 1, "'web-0'"), (1, 1, "'web-0'"), (1000, 5, "NULL")])
def test_million_transitions_fit_into_the_default_memory(nodes: int, instances: int, owner: str) -> None:
    """The checks belong to an instance, or to a node with several. An instance of the engine has half of `sql.max_memory`."""
    database = Database(512 << 20)
    connection = database.connect()
    connection.execute(CREATE_FOLD)
    for name in ("check_history", "catalog_history"):
        connection.create_table(name, TABLES[name].columns)
    common = f"i AS sequence, to_timestamp(i + 1)::TIMESTAMP AS time, 'node-with-a-long-name-' || i % {nodes} AS node"
    connection.execute(f"""INSERT INTO catalog_history BY NAME SELECT {common}, 'created' AS action, 'service' AS kind,
        'web' AS service, 'web-' || n AS service_id FROM range({nodes}) a(i), range({instances}) b(n)""")
    add_checks = f"""INSERT INTO check_history BY NAME SELECT {common}, 'modified' AS action, {owner} AS service_id,
        'check-with-a-long-name' AS check_id, if(i // {nodes} % 2 = 0, 'critical', 'passing') AS status,
        repeat('output ', 10) AS output FROM range($1, $2) a(i)"""
    copy = MagicMock(agent="", start="1970-01-01T00:00:00Z", refresh=lambda _client: None)
    gap = {"StartTime": "1970-01-01T00:00:00Z", "EndTime": "1970-01-01T00:00:01Z", "Tables": ["checks"]}
    client = Mock(get=lambda *_: Mock(json=lambda: {"Rows": [gap], "More": False, "Reset": False}))
    table = failures.FailureTable(database.connect(), copy, copy)
    for first, end, periods in ((0, 1_000_000, 500_000), (1_000_000, 1_000_001, 500_001), (NEVER, 0, 500_001)):
        connection.execute(add_checks, [first, end])
        copy.pop_first_new.return_value = first
        table.refresh(client)
        counts = connection.execute("SELECT count(*), count(*) FILTER (has_gap) FROM failure_history")
        assert counts == [(periods * instances, instances)]
    panel = expand_panel("Critical instances", "'*'").replace(f"{ago(180):%Y-%m-%dT%H:%M:%S}", "1970-01-06T00:00:00")
    steps = run(connection, panel.replace(f"{ago(0):%Y-%m-%dT%H:%M:%S}", "1970-01-12T00:00:00"))
    assert [count for _, count in steps] == [nodes * instances] * 6 * 48
    database.close()


def test_unknown_status_is_a_warning() -> None:
    """The catalog accepts any text. Lookups treat it like a warning."""
    with run_cluster() as cluster:
        for second, status in enumerate(("critical", "unknown", "passing")):
            cluster.set_time(at(10 * second))
            cluster.register("n1", service=service("web"), check=check("tcp", status, service_id="web", output="result"))
            cluster.record()
        rows = Tables(cluster).query("SELECT status, next_status FROM failure_history ORDER BY sequence")
        assert rows == [("critical", "warning"), ("warning", "passing")]
