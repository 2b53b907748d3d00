"""Input that aims at the parts written in Python, where DuckDB's limits do not apply."""

import random
import threading
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.features.sql.engine import Database, parse
from discovery.features.sql.engine.checkpoints import call_at_checkpoints
from discovery.features.sql.errors import SqlError, State
from discovery.features.sql.session import Session
from discovery.features.sql.statements.lexer import MAX_TOKENS
from discovery.features.sql.tables.instance import MAX_READS, Instance

from .sessions import find_state, open_session, run

CANCELLED = SqlError(State.QUERY_CANCELED, "cancelled")
SPECIAL_TEXTS = ("'", "\\", '"', "$$", "$a$", "--", "/*", "*/", "\n", "\u00a0", "\u2019", ";", "?", "$1", "{0}", "{", "e'", ")")


@pytest.fixture
def session() -> Iterator[Session]:
    """Session without an agent."""
    with open_session(Client(Endpoint("127.0.0.1", 1))) as opened:
        yield opened


def test_no_text_leaves_its_quotes(session: Session) -> None:
    choices = random.Random(1)
    for _ in range(50):
        first, second = ("".join(choices.choices(SPECIAL_TEXTS, k=4)) for _ in range(2))
        name, literal = first.replace('"', '""'), first.replace("'", "''")
        assert run(session, f"""SELECT "{name}", $1 FROM (SELECT '{literal}' AS "{name}") t""", second).rows == [(first, second)]


def test_columns_of_subqueries_are_limited(session: Session) -> None:
    assert find_state(session, "SELECT 1 FROM " + "(SELECT *, * FROM " * 12 + "(SELECT 1) t" + ") t" * 12) == "54000"


def test_tokens_of_a_message_are_limited(session: Session) -> None:
    with pytest.raises(SqlError, match="more than 100000 words"):
        session.split("SELECT " + "1," * (MAX_TOKENS // 2) + "1")


def test_translation_can_be_interrupted() -> None:
    statement = parse("SELECT 1")
    with closing(Database(64 << 20)) as database, call_at_checkpoints(Mock(side_effect=CANCELLED)), pytest.raises(SqlError):
        database.connect().describe(statement)


def test_long_settings_are_refused_without_backtracking(session: Session) -> None:
    """With quadratic time, each would take hours."""
    assert find_state(session, f"SET statement_timeout = '1{' ' * 1_000_000}x'") == "22023"
    with pytest.raises(SqlError, match="invalid command-line argument"):
        session.start({"options": "-" * 1_000_000})


def test_cancelled_statements_leave_a_limited_number_of_reads() -> None:
    has_answer = threading.Event()
    client = Mock(get=Mock(side_effect=lambda _: Mock(json=list) if has_answer.wait() else None))
    instance, before = Instance(Client(Endpoint("127.0.0.1", 1)), 64 << 20, follows=True), set(threading.enumerate())
    try:
        for _ in range(MAX_READS + 2):
            with pytest.raises(SqlError, match="cancelled"):
                instance.refresh(["members"], Mock(), client, Mock(side_effect=CANCELLED))
        assert sum(thread.name == "sql-read" for thread in set(threading.enumerate()) - before) == MAX_READS
    finally:
        has_answer.set()
    assert instance.refresh(["members"], Mock(), client) == []
