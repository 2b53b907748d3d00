"""An engine and a PostgreSQL with the same rows."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from discovery.features.sql.engine import Connection, Database

from .reference import fill_engine, fill_postgres


@pytest.fixture(scope="package")
def engine() -> Iterator[Connection]:
    database = Database(256 << 20)
    connection = database.connect()
    fill_engine(connection)
    yield connection
    database.close()


@pytest.fixture(scope="package")
def reference(postgres: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(postgres, autocommit=True) as connection:
        fill_postgres(connection)
        yield connection
