"""The tables and `LISTEN` through the SQL port of a real agent with ACLs."""

import json
import random
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.features.sql.tables import TABLES
from tests.framework.agents import Agent, run_agent
from tests.framework.command_line import FakeAgent
from tests.framework.features.sql import comparison
from tests.framework.features.sql.agents import MANAGEMENT_TOKEN, SqlAgent, run_secure_agent, run_sql_agent
from tests.framework.features.sql.comparison import CATALOG, QUERIES, wait_for_equality
from tests.framework.paths import ROOT
from tests.framework.waiting import TIMEOUT_SECONDS, until

from ..sessions import find_state, open_session

READ_ALL = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'


@pytest.fixture(scope="module")
def own_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlAgent]:
    """Agent that no other module uses, because these tests compare whole tables and restore snapshots."""
    with run_secure_agent(tmp_path_factory.mktemp("tables"), "tables", comparison.HISTORY, comparison.CALLERS) as agent:
        comparison.fill(agent, random.Random(1))
        yield agent


def register(agent: Agent, node: str, status: str = "passing") -> None:
    check = {"CheckID": "alive", "Name": "alive", "Status": status}
    agent.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "s"}, "Check": check})


def receive(connection: psycopg.Connection[Any]) -> dict[str, Any]:
    """Return the next payload, without its index."""
    [notification] = connection.notifies(timeout=TIMEOUT_SECONDS, stop_after=1)
    return {name: value for name, value in json.loads(notification.payload).items() if name != "Index"}


def test_each_table_equals_http_for_random_policies(own_agent: SqlAgent) -> None:
    assert QUERIES.keys() == TABLES.keys() - {"sql_status"}
    with own_agent.connect() as connection:
        wait_for_equality(own_agent, connection, MANAGEMENT_TOKEN, QUERIES)
    until(
        lambda: all(own_agent.query(QUERIES[table]) for table in QUERIES.keys() - {"history_gaps", "ranges"}),
        "rows in each table",
    )
    comparison.compare_random_policies(own_agent, range(3))


def test_empty_result_of_callers_comes_with_what_the_table_covers(own_agent: SqlAgent) -> None:
    token = own_agent.create_token('service "web" { policy = "read" }')["SecretID"]
    until(lambda: own_agent.query("SELECT 1 FROM callers WHERE service = 'web'"), "the report of the agent")
    with own_agent.connect(token) as connection:
        warnings: list[str | None] = []
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
        assert connection.execute("SELECT 1 FROM callers WHERE service = 'web'").fetchall() == []
        assert connection.execute("SELECT 1 FROM nodes").fetchall() == []
        [warning] = warnings
        assert re.search("covers the period from 2.* that your token cannot read", str(warning))


def test_documented_query_finds_the_service_without_callers(own_agent: SqlAgent) -> None:
    page = (ROOT / "docs/advanced/sql.md").read_text()
    [query] = re.findall(r"```sql\n([^`]*FROM callers[^`]*)```", page)
    for name in ("Asked", "unasked"):
        own_agent.http("PUT", "/v1/agent/service/register", {"Name": name})
    until(lambda: {("Asked",), ("unasked",)} <= set(own_agent.query(query)), "both services")
    own_agent.http("GET", "/v1/health/service/asked")
    until(lambda: ("Asked",) not in own_agent.query(query), "the report of the lookup")
    assert ("unasked",) in own_agent.query(query)


def test_callers_fail_if_they_are_off_or_cut_off(sql_agent: SqlAgent, fake_agent: FakeAgent) -> None:
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="enabled = true"):
        sql_agent.query("SELECT * FROM callers")
    fake_agent.set_response("GET /v1/callers", {"Callers": [], "Truncated": True})
    host, port = fake_agent.address.split(":")
    with open_session(Client(Endpoint(host, int(port)))) as session:
        assert find_state(session, "SELECT * FROM callers") == "54000"


def test_copies_equal_http_after_random_changes(own_agent: SqlAgent) -> None:
    partial_rules = (
        'node_prefix "" { policy = "read" }\nservice_prefix "db" { policy = "read" }\nservice "web" { policy = "read" }',
        'node "DB1" { policy = "read" }\nnode "Web2" { policy = "read" }\nservice_prefix "" { policy = "read" }',
    )
    tokens = [MANAGEMENT_TOKEN, *(own_agent.create_token(rules)["SecretID"] for rules in partial_rules)]
    rng = random.Random(2)
    for _ in range(5):
        for token in tokens:
            with own_agent.connect(token) as connection:
                wait_for_equality(own_agent, connection, token, CATALOG)
        for _ in range(25):
            comparison.change_catalog(own_agent, rng)


def test_write_in_sql_has_an_author_for_readers_of_acls(own_agent: SqlAgent) -> None:
    token = own_agent.create_token('key_prefix "" { policy = "write" }')
    with own_agent.connect(token["SecretID"]) as connection:
        connection.execute("INSERT INTO kv (key, value) VALUES ('app/authored', '1')")
    query = "SELECT token_accessor, agent FROM kv_history WHERE key = 'app/authored'"
    assert until(lambda: own_agent.query(query), "the version") == [(token["AccessorID"], own_agent.name)]
    assert own_agent.query(query, token["SecretID"]) == [(None, None)]


def test_changed_policy_replaces_the_rows_of_an_open_connection(own_agent: SqlAgent) -> None:
    token = own_agent.create_token(READ_ALL)
    [policy] = token["Policies"]
    tables = (*CATALOG, "check_history", "catalog_history")
    with own_agent.connect(token["SecretID"]) as connection:
        wait_for_equality(own_agent, connection, token["SecretID"], tables)
        connection.execute("LISTEN nodes")
        own_agent.http("PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": policy["Name"], "Rules": 'operator = "read"'})
        assert receive(connection) == {"Reset": True}
        assert [connection.execute(QUERIES[table].encode()).fetchall() for table in tables] == [[]] * len(tables)


def test_restore_resets_listeners_and_the_copy(own_agent: SqlAgent) -> None:
    snapshot = own_agent.exchange("GET", "/v1/snapshot")[2]
    with own_agent.connect() as connection:
        connection.execute("LISTEN nodes")
        register(own_agent, "after-snapshot")
        assert receive(connection) == {"Kind": "node", "NodeName": "after-snapshot"}
        query = "SELECT count(*) FROM instances WHERE node = 'after-snapshot'"
        assert connection.execute(query).fetchall() == [(1,)]
        own_agent.http("PUT", "/v1/snapshot", snapshot)
        assert receive(connection) == {"Reset": True}
        assert connection.execute(query).fetchall() == [(0,)]


def test_query_after_a_notification_sees_the_change(own_agent: SqlAgent) -> None:
    token = own_agent.create_token('node "seen" { policy = "read" }\nservice "s" { policy = "read" }')["SecretID"]
    with own_agent.connect(token) as connection:
        connection.execute("LISTEN checks")
        for status in ("passing", "critical", "warning"):
            register(own_agent, "unseen", status)
            register(own_agent, "seen", status)
            assert receive(connection) == {"Kind": "check", "NodeName": "seen", "ID": "alive"}
            assert connection.execute("SELECT status FROM instances").fetchall() == [(status,)]


def test_key_channel_has_readable_keys_of_its_prefix_without_values(own_agent: SqlAgent) -> None:
    token = own_agent.create_token('key_prefix "" { policy = "read" }\nkey "Up/hidden" { policy = "deny" }')["SecretID"]
    with own_agent.connect(token) as connection:
        connection.execute('LISTEN "kv:Up/"')
        for key in ("up/other", "Up/hidden", "Up/a"):
            own_agent.put(key, b"value")
        assert receive(connection) == {"Kind": "key", "Key": "Up/a"}
        own_agent.http("DELETE", "/v1/kv/Up/a")
        assert receive(connection) == {"Kind": "key", "Key": "Up/a", "Deleted": True}
        with pytest.raises(psycopg.errors.UndefinedObject, match="nodes, services, checks"):
            connection.execute("LISTEN instances")


def test_concurrent_statements_see_whole_transactions(own_agent: SqlAgent) -> None:
    query = """SELECT count(*), count(DISTINCT status) FROM (
        SELECT status FROM checks WHERE node LIKE 'pair%' UNION ALL SELECT status FROM instances WHERE node LIKE 'pair%') a"""
    done = threading.Event()
    results: list[list[tuple[Any, ...]]] = [[], []]

    def set_both(status: str) -> None:
        body = {"Address": "10.0.0.1", "Service": {"Service": "s"}, "Check": {"Name": "c", "Status": status}}
        own_agent.http("PUT", "/v1/catalog/register/bulk", [{"Node": node, **body} for node in ("pair1", "pair2")])

    def read(rows: list[tuple[Any, ...]]) -> None:
        with own_agent.connect() as connection:
            while not done.is_set():
                rows += connection.execute(query.encode()).fetchall()

    set_both("passing")
    until(lambda: own_agent.query(query) == [(4, 1)], "both nodes")
    readers = [threading.Thread(target=read, args=(rows,)) for rows in results]
    for reader in readers:
        reader.start()
    try:
        while min(map(len, results)) < 10 and all(reader.is_alive() for reader in readers):
            for status in ("warning", "critical", "passing"):
                set_both(status)
    finally:
        done.set()
        for reader in readers:
            reader.join()
    assert min(map(len, results)) >= 10
    assert {row for rows in results for row in rows} == {(4, 1)}


def test_copy_answers_with_a_warning_while_the_servers_are_down(tmp_path: Path) -> None:
    fast = '-hcl=performance { raft_multiplier = 1 rpc_hold_timeout = "100ms" }'
    client_flags = ("-retry-interval=1s", comparison.HISTORY, fast)
    with (
        run_agent(tmp_path, "server", "-server", "-bootstrap", fast) as server,
        run_sql_agent(SqlAgent(tmp_path, "client", f"-retry-join={server.address}", *client_flags)) as client,
        client.connect() as connection,
    ):
        warnings: list[str | None] = []
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))

        def read_status() -> list[tuple[Any, ...]]:
            warnings.clear()
            return connection.execute("SELECT connected, age_seconds > 0 FROM sql_status, nodes WHERE name = 'client'").fetchall()

        until(lambda: read_status() == [(True, False)], "the copy")
        until(lambda: client.query("SELECT 1 FROM catalog_history"), "the first rows of the history")
        server.kill()
        until(lambda: read_status() == [(False, True)], "the loss of contact")
        assert str(warnings[0]).startswith("no contact to the servers: the catalog is up to ")
        warnings.clear()
        until(lambda: connection.execute("SELECT 1 FROM catalog_history").fetchall() and warnings, "a warning of the history")
        assert str(warnings[0]).startswith("the history is stopped or unreachable: catalog_history is ")
        server.start().ready()
        register(server, "later")
        until(lambda: client.query("SELECT 1 FROM nodes WHERE name = 'later'"), "the new node")
        until(lambda: read_status() == [(True, False)], "the contact")
        assert warnings == []
