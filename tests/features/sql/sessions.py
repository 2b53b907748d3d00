"""Sessions in the process of the tests, and helpers to compare outcomes."""

import contextlib
from collections.abc import Iterator
from typing import Any

import psycopg

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.features.sql.errors import SqlError
from discovery.features.sql.results import Result
from discovery.features.sql.session import Session
from discovery.features.sql.tables import Instances
from tests.framework.agents import Agent

HTTP_PORT = 8500


def get_endpoint(agent: Agent) -> Endpoint:
    return Endpoint(agent.address, HTTP_PORT)


@contextlib.contextmanager
def open_session(client: Client) -> Iterator[Session]:
    with (
        contextlib.closing(Instances(512 << 20, follows=False)) as instances,
        contextlib.closing(Session(instances, client)) as session,
    ):
        yield session


def run(session: Session, text: str, *parameters: object) -> Result:
    return session.execute(session.prepare(text), parameters)


def find_state(session: Session, text: str) -> str:
    """Execute a statement, and return its SQLSTATE, or its tag if it succeeds."""
    try:
        return run(session, text).tag
    except SqlError as error:
        return error.state


def observe(connection: psycopg.Connection[Any], text: str, *parameters: object) -> tuple[object, ...]:
    """Return the SQLSTATE, or the tag with the columns and the sorted rows; then the status of the transaction."""
    try:
        cursor = connection.execute(text.encode(), parameters or None)
    except psycopg.Error as error:
        return error.sqlstate, connection.info.transaction_status.name
    columns = [column.name for column in cursor.description or ()]
    rows = sorted(cursor.fetchall(), key=repr) if columns else []
    return cursor.statusmessage, columns, rows, connection.info.transaction_status.name
