"""Writes to `kv`, and their transactions."""

import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest

from discovery.api_client.client import Client, Params, RequestError, Response, StatusError
from discovery.features.sql.session import Session
from discovery.features.sql.statements import transaction
from tests.framework.features.sql.agents import SqlAgent

from .sessions import find_state, get_endpoint, observe, open_session, run

REFERENCE_TABLE = """CREATE TEMPORARY TABLE kv (
    key text PRIMARY KEY, value text NOT NULL DEFAULT '', flags numeric(20, 0) NOT NULL DEFAULT 0
)"""
SCRIPT = r"""
INSERT INTO kv VALUES ('~/a', '1'), ('~/b', '2')
INSERT INTO kv (value, key, flags) VALUES (3, '~/c', 18446744073709551615), ('x', '~/d', '7') RETURNING key, value, flags
INSERT INTO kv (key, value, flags) VALUES ('~/e', DEFAULT, DEFAULT) RETURNING value, flags + 1 AS next
INSERT INTO kv (key) VALUES ('~/f'), ('~/a')
INSERT INTO kv (key) VALUES ('~/f'), ('~/f')
INSERT INTO kv (key) VALUES (NULL)
INSERT INTO kv (value) VALUES ('no key')
INSERT INTO kv (key, value) VALUES ('~/f', NULL)
INSERT INTO kv (key, value) VALUES ('~/f')
INSERT INTO kv (key) VALUES ('~/f', 'x')
INSERT INTO kv (key, key) VALUES ('~/f', 'x')
INSERT INTO kv (key, unknown) VALUES ('~/f', 'x')
INSERT INTO kv (key, flags) VALUES ('~/f', 'x')
INSERT INTO unknown VALUES (1)
INSERT INTO kv (key, value) VALUES ('~/a', 'x'), ('~/f', '6'), ('~/f', 'y') ON CONFLICT DO NOTHING RETURNING key
INSERT INTO kv (key, value) VALUES ('~/a', '0'), ('~/g', '7') ON CONFLICT (key) DO UPDATE SET value = kv.value || excluded.value
INSERT INTO kv AS k (key) VALUES ('~/a'), ('~/b') ON CONFLICT (key) DO UPDATE SET flags = 5 WHERE k.value = '2' RETURNING k.key
INSERT INTO kv (key) VALUES ('~/a'), ('~/a') ON CONFLICT (key) DO UPDATE SET flags = 1
INSERT INTO kv (key) VALUES ('~/a') ON CONFLICT (key) DO UPDATE SET value = value
INSERT INTO kv (key) VALUES ('~/a') ON CONFLICT (key) DO UPDATE SET key = '~/b'
INSERT INTO kv (key) VALUES ('~/a') ON CONFLICT (value) DO NOTHING
INSERT INTO kv (key) VALUES ('~/a') ON CONFLICT ON CONSTRAINT kv_pkey DO UPDATE SET flags = 4
UPDATE kv SET value = unnest(ARRAY['a', 'b']) WHERE key = '~/a'
DELETE FROM kv WHERE key = '~/a' RETURNING generate_series(1, 0)
INSERT INTO kv (key) VALUES ('~/a') ON CONFLICT DO UPDATE SET flags = 1
INSERT INTO kv (key, value, flags) SELECT key || '/copy', length(value), '2' FROM kv WHERE key IN ('~/a', '~/b')
INSERT INTO kv (key, value) SELECT '~/n' || n, n FROM generate_series(1, 3) n RETURNING (SELECT key FROM kv WHERE key = '~/n1')
WITH kv AS (SELECT '~/w' AS name) INSERT INTO kv (key) SELECT name FROM kv
UPDATE kv SET value = value::int + 1 WHERE key = '~/a' RETURNING value
UPDATE kv SET value = value WHERE key LIKE '~/n_'
UPDATE kv SET value = 'x' WHERE key = '~/missing' RETURNING key
UPDATE kv SET (value, flags) = ('both', 2.5) WHERE key = '~/e'
UPDATE kv SET flags = flags - 1 WHERE key = '~/c'
UPDATE kv SET flags = value WHERE key = '~/a'
UPDATE kv SET flags = 1, flags = 2 WHERE key = '~/a'
UPDATE kv SET flags = NULL WHERE key = '~/a'
UPDATE kv SET value = NULL WHERE key = '~/a'
UPDATE kv SET value = DEFAULT WHERE key = '~/d'
UPDATE kv SET flags = count(*) WHERE key = '~/a'
UPDATE kv SET flags = row_number() OVER () WHERE key = '~/a'
UPDATE kv SET flags = 1 WHERE key = '~/a' RETURNING 1 / (flags::int - 1)
UPDATE kv SET key = replace(key, '/n', '/m') WHERE key LIKE '~/n%' RETURNING key
UPDATE kv SET key = '~/a' WHERE key = '~/b'
UPDATE kv SET key = '~/same' WHERE key LIKE '~/m%'
UPDATE kv k SET value = v.text FROM (VALUES ('~/f', 'F'), ('~/g', 'G')) v (name, text) WHERE k.key = v.name RETURNING k.value
UPDATE kv SET value = a.value || b.value FROM kv a, kv b WHERE kv.key = '~/w' AND a.key = '~/a' AND b.key = '~/b'
UPDATE kv SET value = (SELECT max(value) FROM kv WHERE key LIKE '~/m%') WHERE key LIKE '~/m%'
WITH kv AS (SELECT '~/f' AS key) UPDATE kv SET flags = 9 WHERE key IN (SELECT key FROM kv)
DELETE FROM kv WHERE key LIKE '~/%/copy' RETURNING key, upper(value)
DELETE FROM kv USING (VALUES (1), (2), (2)) v (n) WHERE key = '~/m' || n RETURNING key, n
DELETE FROM kv WHERE key = '~/missing'
DELETE FROM kv WHERE key = '~/a' RETURNING count(*)
BEGIN
DELETE FROM kv WHERE key = '~/a'
INSERT INTO kv VALUES ('~/a', 'again'), ('~/t', 'temporary')
DELETE FROM kv WHERE key = '~/t'
SAVEPOINT one
UPDATE kv SET value = 'undone' WHERE key = '~/b'
INSERT INTO kv VALUES ('~/a', 'twice')
RELEASE one
ROLLBACK TO one
RELEASE SAVEPOINT one
COMMIT
BEGIN
DELETE FROM kv WHERE key LIKE '~/%'
ROLLBACK
BEGIN
DELETE FROM kv WHERE key LIKE '~/%'
SELECT 1 / 0
COMMIT
DELETE FROM kv WHERE key = '~/a'; INSERT INTO kv VALUES ('~/b', 'exists')
DELETE FROM kv WHERE key = '~/a'; COMMIT; DELETE FROM kv WHERE key = '~/b'; SELECT 1 / 0
DELETE FROM kv WHERE key = '~/b'; BEGIN
ROLLBACK
"""


class InterceptedClient(Client):
    """Client that calls a function before each transaction that writes."""

    before_write: Callable[[], object]

    def put(self, path: str, body: Any = None, params: Params | None = None) -> Response:
        if any(operation["KV"]["Verb"] != "get-or-empty" for operation in body):
            self.before_write()
        return super().put(path, body, params)


@pytest.fixture
def key() -> str:
    return f"writes-{uuid.uuid4().hex}"


@pytest.fixture
def client(sql_agent: SqlAgent) -> InterceptedClient:
    client = InterceptedClient(get_endpoint(sql_agent))
    client.before_write = lambda: None
    return client


@pytest.fixture
def session(client: Client) -> Iterator[Session]:
    with open_session(client) as opened:
        yield opened


def test_writes_have_the_same_outcomes_as_in_postgresql(sql_agent: SqlAgent, postgres: str, key: str) -> None:
    content = f"SELECT key, value, flags FROM kv WHERE key LIKE '{key}/%'"
    with sql_agent.connect() as ours, psycopg.connect(postgres, autocommit=True) as reference:
        reference.execute(REFERENCE_TABLE.encode())
        for text in SCRIPT.replace("~", key).strip().splitlines():
            assert observe(ours, text) == observe(reference, text), text
            assert observe(ours, content) == observe(reference, content), text


def test_parameters_of_writes_get_the_types_of_their_columns(session: Session, key: str) -> None:
    insert = (
        "INSERT INTO kv (key, data, flags) VALUES ($1, $2, $3) ON CONFLICT (key) DO UPDATE SET value = $4 RETURNING size + $5"
    )
    assert [each.name for each in session.prepare(insert).parameter_types[:4]] == ["TEXT", "BYTEA", "NUMERIC", "TEXT"]
    assert [tuple(run(session, insert, key, b"ab", 2**64 - 1, "abc", 10).rows[0]) for _ in range(2)] == [(12,), (13,)]


EXACT_NUMBERS = ("0.1234567890123456789", "-123456789012345678.5", "1234567890123456789e-5", "1e-400", "123456789012345678901234")
EXTRACTIONS = (
    "value::jsonb->'db'",
    "value::json->'db'",
    "value::jsonb#>'{db}'",
    "value::jsonb->'list'->0",
    "value::json->'list'->>-1",
    "value::jsonb->'db' || '{}'",
    "(SELECT part FROM jsonb_array_elements(value::jsonb->'list') part)",
    "(SELECT e.value FROM json_each(kv.value::json) e WHERE e.key = 'db')",
    "jsonb_set(value::jsonb->'db', '{n}', value::jsonb->'db'->'n')",
)


@pytest.mark.parametrize("extraction", EXTRACTIONS)
def test_extracted_numbers_are_stored_with_all_digits(session: Session, sql_agent: SqlAgent, key: str, extraction: str) -> None:
    part = f'{{"1": "\\" 2, -3\\\\", "n": [{", ".join(EXACT_NUMBERS)}, 7, true], "z": "é 4"}}'
    run(session, "INSERT INTO kv VALUES ($1, $2)", key, f'{{"db": {part}, "list": [{part}]}}')
    run(session, f"UPDATE kv SET value = ({extraction})::text WHERE key = $1", key)
    assert sql_agent.get(key) == part.encode()


@pytest.mark.parametrize("number", EXACT_NUMBERS)
def test_single_extracted_number_keeps_its_digits(session: Session, sql_agent: SqlAgent, key: str, number: str) -> None:
    run(session, "INSERT INTO kv VALUES ($1, $2)", key, f'{{"n": {number}}}')
    run(session, "UPDATE kv SET value = value::jsonb->>'n' WHERE key = $1", key)
    assert sql_agent.get(key) == number.encode()


@pytest.mark.parametrize("text", [r"\u0000#12", r"\u0000\u002312"])
def test_string_like_a_marked_number_is_not_stored_as_one(session: Session, key: str, text: str) -> None:
    run(session, "INSERT INTO kv VALUES ($1, $2)", key, f'{{"n": "{text}"}}')
    assert find_state(session, f"UPDATE kv SET value = (value::json->'n')::text WHERE key = '{key}'") == "0A000"


def test_binary_data_survives_an_update_of_value(session: Session, sql_agent: SqlAgent, key: str) -> None:
    for data in (b"\xff\x00", b"a\x00b"):
        run(session, "INSERT INTO kv (key, data) VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET data = excluded.data", key, data)
        result = run(session, "UPDATE kv SET value = replace(value, 'a', 'b') WHERE key = $1 RETURNING value, data", key)
        assert (tuple(result.rows[0]), sql_agent.get(key)) == ((None, data), data)


@pytest.mark.parametrize(
    "name", ["a//b", "%", "%2F", "a b?c#d", "a\\b", "é/", "it's", "a\nb", "x" * 9000], ids=lambda name: name[:9]
)
def test_unusual_keys_can_be_written_and_read(session: Session, key: str, name: str) -> None:
    full = f"{key}/{name}"
    run(session, "INSERT INTO kv VALUES ($1, 'v')", full)
    for condition in ("key = $1", "starts_with(key, $1)"):
        assert [row[0] for row in run(session, f"SELECT key FROM kv WHERE {condition}", full).rows] == [full]
        assert run(session, f"SELECT value FROM kv WHERE {condition}", full).rows == [("v",)]
    assert run(session, "DELETE FROM kv WHERE key = $1", full).tag == "DELETE 1"


@pytest.mark.parametrize(
    "query",
    [
        "SELECT to_json(k)->>'value' FROM ~",
        "SELECT to_json(k.*)->>'value' FROM ~",
        "SELECT b FROM (SELECT * FROM ~) s (a, b)",
        "SELECT b FROM kv k (key, b) WHERE key = $1",
        "SELECT 'v' FROM kv NATURAL JOIN (SELECT $1 AS key, 'v' AS value) s",
    ],
)
def test_value_is_loaded_for_a_query_that_does_not_name_it(session: Session, sql_agent: SqlAgent, key: str, query: str) -> None:
    sql_agent.put(key, b"v")
    assert run(session, query.replace("~", "kv k WHERE key = $1"), key).rows == [("v",)]


def test_keys_that_cannot_exist_match_no_other_key(session: Session, sql_agent: SqlAgent, key: str) -> None:
    sql_agent.put(key, b"v")
    for name in ("", f"/{key}", f"../kv/{key}", f"x/../{key}", f"./{key}"):
        assert run(session, "SELECT key FROM kv WHERE key = $1 OR starts_with(key, $2)", name, name or "/").tag == "SELECT 0"
        assert find_state(session, f"INSERT INTO kv VALUES ('{name}', 'x')") == "22023"
    assert sql_agent.get(key) == b"v"


def test_refused_writes_change_nothing(session: Session, sql_agent: SqlAgent, key: str) -> None:
    sql_agent.put(key, b"old")
    for text, state in {
        "UPDATE kv SET flags = -1 WHERE key = '~'": "22003",
        "UPDATE kv SET flags = 18446744073709551616 WHERE key = '~'": "22003",
        "UPDATE kv SET value = 'a', data = 'b' WHERE key = '~'": "22023",
        "UPDATE kv SET data = value WHERE key = '~'": "42804",
        "UPDATE kv SET session = NULL WHERE key = '~'": "0A000",
        "UPDATE kv SET value = repeat('x', 600000) WHERE key = '~'": "54000",
        "UPDATE kv SET value = 'x' FROM nodes WHERE key = '~' RETURNING *": "0A000",
        "DELETE FROM kv WHERE key = '~' LIMIT 0": "0A000",
        "INSERT INTO kv (key) SELECT '~/' || n FROM generate_series(1, 129) n": "54000",
        "INSERT INTO kv SELECT '~/' || n, repeat('x', 300000) FROM generate_series(1, 2) n": "54000",
        "DELETE FROM nodes": "0A000",
        "WITH d AS (DELETE FROM kv WHERE key = '~') SELECT 1": "0A000",
        "TRUNCATE kv": "0A000",
    }.items():
        assert find_state(session, text.replace("~", key)) == state, text
    assert (sql_agent.http("GET", f"/v1/kv/{key}?keys"), sql_agent.get(key)) == ([key], b"old")
    assert run(session, f"INSERT INTO kv (key) SELECT '{key}/' || n FROM generate_series(1, 128) n").tag == "INSERT 0 128"


@pytest.mark.parametrize("command", ["BEGIN READ ONLY", "SET default_transaction_read_only = on"])
def test_read_only_transaction_refuses_writes(session: Session, key: str, command: str) -> None:
    run(session, command)
    assert find_state(session, f"INSERT INTO kv VALUES ('{key}', 'x')") == "25006"


def test_locked_key_keeps_its_session(session: Session, sql_agent: SqlAgent, key: str) -> None:
    holder = sql_agent.http("PUT", "/v1/session/create", {"NodeChecks": []})["ID"]
    assert sql_agent.http("PUT", f"/v1/kv/{key}?acquire={holder}", b"old")
    assert run(session, "UPDATE kv SET value = 'new' WHERE key = $1 RETURNING session", key).rows[0][0] == holder
    assert (sql_agent.http("GET", f"/v1/kv/{key}")[0]["Session"], sql_agent.get(key)) == (holder, b"new")
    sql_agent.http("PUT", f"/v1/session/destroy/{holder}")


@pytest.mark.parametrize(("is_released", "change"), [(False, "flags = flags"), (False, "value = 'x'"), (True, "flags = flags")])
def test_write_keeps_the_lock_index(session: Session, sql_agent: SqlAgent, key: str, is_released: bool, change: str) -> None:
    holder = sql_agent.http("PUT", "/v1/session/create", {"NodeChecks": [], "LockDelay": "1ms"})["ID"]
    assert sql_agent.http("PUT", f"/v1/kv/{key}?acquire={holder}", b"old")
    assert not is_released or sql_agent.http("PUT", f"/v1/kv/{key}?release={holder}", b"old")
    update = f"UPDATE kv SET {change} WHERE key = '{key}' RETURNING lock_index"
    assert run(session, update).rows[0][0] == sql_agent.http("GET", f"/v1/kv/{key}")[0]["LockIndex"] == 1
    run(session, "BEGIN")
    run(session, update)
    sql_agent.http("PUT", f"/v1/session/destroy/{holder}")
    if is_released:
        sql_agent.put(key, b"theirs")
    assert find_state(session, "COMMIT") == "40001"


def test_one_statement_deletes_as_many_keys_as_one_creates(session: Session, sql_agent: SqlAgent, key: str) -> None:
    run(session, f"INSERT INTO kv (key) SELECT '{key}/' || n FROM generate_series(1, 128) n")
    sql_agent.put(key, b"")
    assert find_state(session, f"DELETE FROM kv WHERE key LIKE '{key}%'") == "54000"
    assert find_state(session, f"DELETE FROM kv WHERE key LIKE '{key}/%'") == "DELETE 128"
    unrelated = [{"KV": {"Verb": "check-index", "Key": key}}, {"KV": {"Verb": "delete", "Key": f"{key}/1"}}]
    with pytest.raises(StatusError, match="too many operations"):
        Client(get_endpoint(sql_agent)).put("/v1/txn", unrelated * 65)


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE kv SET value = value::int + 1 WHERE key = '~/1' RETURNING value",
        "DELETE FROM kv WHERE key LIKE '~/%' AND key = (SELECT min(key) FROM kv WHERE key LIKE '~/%') RETURNING key",
    ],
    ids=["counter", "queue"],
)
def test_single_statements_of_one_port_do_not_fail_each_other(sql_agent: SqlAgent, key: str, statement: str) -> None:
    def write(_: int) -> list[object]:
        with sql_agent.connect() as connection:
            return [connection.execute(statement.replace("~", key).encode()).fetchone() for _ in range(3)]

    sql_agent.query(f"INSERT INTO kv SELECT '{key}/' || n, '0' FROM generate_series(1, 24) n RETURNING key")
    with ThreadPoolExecutor(8) as threads:
        assert len({row for rows in threads.map(write, range(8)) for row in rows}) == 24


def test_slow_statement_succeeds_beside_a_fast_writer(sql_agent: SqlAgent, key: str) -> None:
    sql_agent.put(key, b"0")
    add = f"UPDATE kv SET value = value::int + ~ WHERE key = '{key}'"
    slow_one = "(SELECT sign(length(max(md5(n::text))))::int FROM generate_series(1, 300000) n)"
    with sql_agent.connect() as fast, sql_agent.connect() as slow, ThreadPoolExecutor() as threads:
        running, count = threads.submit(observe, slow, add.replace("~", slow_one)), 1
        while not running.done():
            count += fast.execute(add.replace("~", "1").encode()).rowcount
    assert (running.result()[0], sql_agent.get(key)) == ("UPDATE 1", b"%d" % count)


@pytest.mark.parametrize(("conflicts", "outcome", "value"), [(5, "UPDATE 1", b"5+"), (6, "40001", b"6")])
def test_single_statement_is_repeated_five_times(
    session: Session, client: InterceptedClient, sql_agent: SqlAgent, key: str, conflicts: int, outcome: str, value: bytes
) -> None:
    sql_agent.put(key, b"0")
    rivals = iter(range(1, conflicts + 1))
    client.before_write = lambda: (number := next(rivals, None)) and sql_agent.put(key, b"%d" % number)
    assert find_state(session, f"UPDATE kv SET value = value || '+' WHERE key = '{key}'") == outcome
    assert sql_agent.get(key) == value


@pytest.mark.parametrize(
    ("write", "rival"),
    [
        ("UPDATE kv SET value = 'mine' WHERE key LIKE '~%'", "PUT /v1/kv/~"),
        ("UPDATE kv SET value = value WHERE key = '~'", "PUT /v1/kv/~"),
        ("UPDATE kv SET value = 'mine' WHERE key = '~'", "DELETE /v1/kv/~"),
        ("DELETE FROM kv WHERE key = '~'", "PUT /v1/kv/~"),
        ("DELETE FROM kv WHERE key = '~'", "DELETE /v1/kv/~"),
        ("INSERT INTO kv VALUES ('~/new', 'mine')", "PUT /v1/kv/~/new"),
    ],
)
def test_commit_fails_after_a_change_that_the_transaction_has_not_seen(
    session: Session, sql_agent: SqlAgent, key: str, write: str, rival: str
) -> None:
    sql_agent.put(key, b"old")
    run(session, "BEGIN")
    run(session, f"SELECT * FROM kv WHERE key IN ('{key}', '{key}/new')")
    sql_agent.http(rival.split()[0], rival.split()[1].replace("~", key), b"theirs")
    assert run(session, write.replace("~", key)).tag.endswith(" 1")
    run(session, f"INSERT INTO kv VALUES ('other-{key}', 'x')")
    assert (find_state(session, "COMMIT"), session.status, sql_agent.get(f"other-{key}")) == ("40001", "I", None)


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (RequestError("EOF"), "08007"),
        (StatusError(500, b"leadership lost while committing log"), "08007"),
        (StatusError(500, b"No cluster leader"), "58000"),
    ],
)
def test_failed_write_is_not_repeated(
    session: Session, client: InterceptedClient, key: str, error: Exception, state: str
) -> None:
    errors = [error]

    def fail() -> None:
        raise errors.pop()

    client.before_write = fail
    assert find_state(session, f"INSERT INTO kv VALUES ('{key}', 'x')") == state


def test_read_above_the_limit_advises_a_bound(
    session: Session, sql_agent: SqlAgent, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "MAX_BYTES", 25_000)
    for number in range(3):
        sql_agent.put(f"{key}/{number}", b"x" * 10_000)
    assert find_state(session, "SELECT sum(size) FROM kv") == "54000"
    assert find_state(session, f"SELECT key FROM kv WHERE key ~ '^{key}/'") == "SELECT 3", "names need no values"
    assert find_state(session, f"SELECT 1 FROM kv WHERE key IN ('{key}/0', '{key}/1')") == "SELECT 2"


def test_keys_are_readable_from_an_address_that_may_not_write(sql_agent: SqlAgent, key: str) -> None:
    class RestrictedClient(Client):
        def put(self, path: str, body: object = None, params: Params | None = None) -> Response:
            raise StatusError(403, b"Access is restricted")

    sql_agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"{key}//%"}}])
    with open_session(RestrictedClient(get_endpoint(sql_agent))) as session:
        assert find_state(session, f"SELECT * FROM kv WHERE key IN ('{key}//%', '{key}', '')") == "SELECT 1"
        assert find_state(session, f"DELETE FROM kv WHERE key = '{key}//%'") == "42501"


def test_token_writes_only_what_it_may(secure_agent: SqlAgent, key: str) -> None:
    rules = f'key "{key}/own" {{ policy = "write" }} key "{key}/shown" {{ policy = "read" }}'
    for name in ("own", "shown", "hidden"):
        secure_agent.put(f"{key}/{name}", b"old")
    with secure_agent.connect(secure_agent.create_token(rules)["SecretID"]) as connection:
        for text, outcome in {
            "UPDATE kv SET value = 'new' WHERE key LIKE '~/%'": "42501",
            "DELETE FROM kv WHERE key = '~/shown'": "42501",
            "UPDATE kv SET key = '~/moved' WHERE key = '~/own'": "42501",
            "UPDATE kv SET value = 'new' WHERE key = '~/hidden' RETURNING *": "UPDATE 0",
            # The errors for a hidden key and for a missing one are the same.
            "INSERT INTO kv VALUES ('~/hidden', 'new')": "42501",
            "INSERT INTO kv VALUES ('~/missing', 'new')": "42501",
            "UPDATE kv SET value = value || (SELECT value FROM kv WHERE key = '~/shown') WHERE key = '~/own'": "UPDATE 1",
        }.items():
            assert observe(connection, text.replace("~", key))[0] == outcome, text
    assert [secure_agent.get(f"{key}/{name}") for name in ("own", "shown", "hidden")] == [b"oldold", b"old", b"old"]
