"""Session commands, settings and the states of a transaction."""

import uuid

import psycopg
import pytest

from discovery.features.sql.errors import SqlError
from discovery.features.sql.statements.lexer import split_statements
from discovery.features.sql.statements.settings import Settings
from tests.framework.features.sql.agents import SqlAgent

from .sessions import observe

SCRIPT = """
SET application_name = 'it''s'
SHOW application_name
BEGIN
SET SESSION application_name TO Undone
SHOW application_name
ROLLBACK
SHOW application_name
START TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY
SET application_name = "Kept"
SET LOCAL application_name = 'local'
SHOW application_name
COMMIT AND CHAIN
SHOW application_name
SHOW transaction_read_only
SELECT 1 AS one
SET TRANSACTION READ WRITE
SHOW application_name
BEGIN
/* empty */
COMMIT
SHOW transaction_read_only
SET application_name = 'failed'; SHOW unknown
SHOW application_name
RESET application_name
SHOW application_name
SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY
SHOW transaction_read_only
RESET ALL
SHOW transaction_read_only
SHOW TRANSACTION ISOLATION LEVEL
BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY
SHOW transaction_isolation
COMMIT
START TRANSACTION ISOLATION LEVEL REPEATABLE READ
COMMIT
SET TIME ZONE 'UTC'
SHOW timezone
SET DateStyle TO ISO
SHOW DATESTYLE
SET NAMES 'utf8'
SHOW client_encoding
SET extra_float_digits = 3
SET search_path = other, public
SHOW search_path
SET statement_timeout = 20000
SHOW statement_timeout
SET statement_timeout = 'soon'
SET default_transaction_read_only = perhaps
SET server_version = '1'
SET unknown = 1
SET application_name
BEGIN BADLY
SELECT 'open
COMMIT
ROLLBACK AND CHAIN
SAVEPOINT outside
BEGIN WORK
SAVEPOINT a
SET application_name = 'undone'
ROLLBACK TO SAVEPOINT b
ROLLBACK TO SAVEPOINT a
SHOW application_name
DISCARD ALL
END
DEALLOCATE unknown
DEALLOCATE ALL
CLOSE ALL
UNLISTEN *
DISCARD TEMPORARY
DISCARD ALL
SHOW search_path
"""


def test_session_commands_have_the_same_outcomes_as_in_postgresql(sql_agent: SqlAgent, postgres: str) -> None:
    level = r"-c default_transaction_isolation=repeatable\ read"
    with sql_agent.connect() as ours, psycopg.connect(postgres, autocommit=True, options=level) as reference:
        for text in SCRIPT.strip().splitlines():
            assert observe(ours, text) == observe(reference, text), text


def test_unsupported_commands_and_settings_are_refused(sql_agent: SqlAgent) -> None:
    with sql_agent.connect() as connection:
        for text in (
            "SET TIME ZONE 'IST'",
            "SET DateStyle = 'ISO, DMY'",
            "SET client_encoding = LATIN1",
            "SET search_path = other",
            "SET standard_conforming_strings = off",
            "SET extra_float_digits = 0",
            "SET ROLE other",
            "SET default_transaction_isolation = 'serializable'",
            "CREATE TABLE t (a int)",
            "COPY kv FROM STDIN",
            "NOTIFY checks",
            "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
        ):
            assert observe(connection, text) == ("0A000", "IDLE"), text
        assert observe(connection, "BEGIN ISOLATION LEVEL SERIALIZABLE") == ("0A000", "INERROR")


def test_statement_timeout_can_only_be_lowered(sql_agent: SqlAgent) -> None:
    with sql_agent.connect() as connection:
        assert observe(connection, "SET statement_timeout = '1h'")[0] == "22023"
        connection.execute("SET statement_timeout = 0")
        assert connection.execute("SHOW statement_timeout").fetchall() == [("30s",)]
        connection.execute("SET statement_timeout = '100ms'")
        with pytest.raises(psycopg.errors.QueryCanceled, match="statement timeout"):
            connection.execute("SELECT sum(a + b) FROM generate_series(1, 100000) a, generate_series(1, 100000) b")


def test_startup_message_sets_the_defaults() -> None:
    settings = Settings(30)
    parameters = {"user": "u", "TimeZone": "Europe/Berlin", "client_encoding": "'utf-8'", "options": "-c statement_timeout=5s"}
    settings.start(parameters)
    settings.reset_all()
    assert (settings.list_reported()["TimeZone"], settings.lowered_timeout_seconds) == ("Europe/Berlin", 5)
    with pytest.raises(SqlError, match="LATIN1"):
        settings.start({"client_encoding": "LATIN1"})


def test_listen_and_unlisten_take_effect_at_the_commit(sql_agent: SqlAgent) -> None:
    prefix = uuid.uuid4().hex
    with sql_agent.connect() as connection:
        for text in (
            'BEGIN; LISTEN "kv:~/undone"; ROLLBACK',
            'LISTEN "kv:~/removed"; LISTEN "kv:~/wanted"',
            'UNLISTEN "kv:~/removed"',
            "BEGIN; UNLISTEN *; ROLLBACK",
        ):
            connection.execute(text.replace("~", prefix).encode())
        for name in ("undone", "removed", "wanted"):
            sql_agent.put(f"{prefix}/{name}", b"x")
        assert {each.channel for each in connection.notifies(timeout=60, stop_after=1)} == {f"kv:{prefix}/wanted"}


@pytest.mark.parametrize(
    "statement",
    ["a ';' b", 'a ";"', "a E'\\';' b", "a '\\'", "a $$;$$", "a $x$ $$; $x$", "a /* /* ; */ ; */ b", "a -- ;\nb", "a$b$ $1"],
)
def test_split_ignores_semicolons_in_quotes_and_comments(statement: str) -> None:
    assert split_statements(f" ; {statement};; {statement} -- end") == [statement, statement]
