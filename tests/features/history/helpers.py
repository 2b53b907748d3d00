"""Queries for the history that agents have recorded."""

import sqlite3
from contextlib import closing
from typing import Any

from tests.framework.agents import Agent
from tests.framework.waiting import until

HISTORY = '-hcl=history { retention = "30d" kv_prefixes = ["config/", "config/inner/"] }'


def select(agent: Agent, text: str) -> list[Any]:
    with closing(sqlite3.connect(f"file:{agent.data_dir}/history.db?mode=ro", uri=True, timeout=60)) as connection:
        return connection.execute(f"SELECT {text}").fetchall()


def wait_for(agent: Agent, text: str, expected: list[Any]) -> None:
    def has_rows() -> bool:
        try:
            return select(agent, text) == expected
        except sqlite3.OperationalError:  # The agent has not created the tables yet.
            return False

    until(has_rows, f"{agent.name} to have {expected} for {text}")
