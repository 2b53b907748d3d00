"""Transfers between keys while leaders are killed. `SQL_TRANSFER_KILLS` sets the number of kills for a longer run."""

import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Cluster, running
from tests.framework.features.sql.agents import SqlAgent, run_sql_agent
from tests.framework.waiting import until

CLIENTS = 8
ACCOUNTS = 5
BALANCE = 1000
KILLS = int(os.environ.get("SQL_TRANSFER_KILLS", "1"))
TRANSFERS_PER_LEADER = 10
EXPECTED_STATES = ("40001", "08007", "58000", "57014")
TOTAL = "SELECT sum(value::int) FROM kv WHERE key LIKE 'account/%'"


def transfer(agent: SqlAgent, seed: int, stop: threading.Event, commits: list[int]) -> None:
    generator = random.Random(seed)
    with agent.connect() as connection:
        while not stop.is_set():
            amount = generator.randint(1, 50)
            try:
                with connection.transaction():
                    for number, change in zip(generator.sample(range(ACCOUNTS), 2), (amount, -amount), strict=True):
                        connection.execute("UPDATE kv SET value = value::int + %s WHERE key = %s", (change, f"account/{number}"))
                commits.append(seed)
                assert connection.execute(TOTAL).fetchall() == [(ACCOUNTS * BALANCE,)]
            except psycopg.Error as error:
                if error.sqlstate not in EXPECTED_STATES:
                    raise


@pytest.mark.long
def test_transfers_keep_the_sum_while_leaders_are_killed(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])) as cluster:
        client = SqlAgent(tmp_path, "sql", *(f"-retry-join={server.address}" for server in cluster.servers))
        with run_sql_agent(client) as agent, ThreadPoolExecutor(CLIENTS) as pool:
            for number in range(ACCOUNTS):
                agent.put(f"account/{number}", b"%d" % BALANCE)
            stop, commits = threading.Event(), list[int]()
            workers = [pool.submit(transfer, agent, seed, stop, commits) for seed in range(CLIENTS)]

            def wait_for_transfers() -> None:
                goal = len(commits) + TRANSFERS_PER_LEADER
                until(lambda: len(commits) >= goal or any(worker.done() for worker in workers), "more transfers", 180)

            try:
                wait_for_transfers()
                for remaining in reversed(range(KILLS)):
                    leader = cluster.leader()
                    leader.kill()
                    wait_for_transfers()
                    if remaining:
                        leader.start().ready()
            finally:
                stop.set()
            for worker in workers:
                worker.result()
            assert agent.query(TOTAL) == [(ACCOUNTS * BALANCE,)]
