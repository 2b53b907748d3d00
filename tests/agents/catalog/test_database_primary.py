"""The name of a real PostgreSQL primary, with the check of docs/guides/database-primary.md."""

import json
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.features.sql.postgres import INITDB, NOT_ROOT
from tests.framework.agents import Cluster, running
from tests.framework.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.processes("other programs"),
    pytest.mark.skipif(not INITDB, reason="PostgreSQL's initdb is neither in PATH nor in /usr/lib/postgresql"),
]
NAME = "postgres-primary"


def locate(program):
    return Path(INITDB).resolve().with_name(program)


class Database:
    """PostgreSQL at the address of its agent."""

    def __init__(self, directory, agent):
        self.agent = agent
        self.data = directory / f"{agent.name}-postgres"

    def control(self, *arguments, check=True):
        subprocess.run([*NOT_ROOT, locate("pg_ctl"), "--silent", "-D", self.data, *arguments], check=check)

    def start(self, primary=None):
        if primary:
            (self.data / "standby.signal").touch()
            (self.data / "postgresql.auto.conf").write_text(f"primary_conninfo = 'host={primary.agent.address} user=monitor'\n")
        settings = f"-h {self.agent.address} -c unix_socket_directories= -c fsync=off -c wal_keep_size=64"
        self.control("start", "-l", f"{self.data}.log", "-o", settings)

    def describe_service(self, interval):
        query = f"{locate('psql')} -h {self.agent.address} -U monitor -Atc 'SELECT pg_is_in_recovery()' postgres"
        check = {"args": ["sh", "-c", f"{query} | grep -qx f || exit 2"], "interval": interval, "timeout": "30s"}
        return {"service": {"name": NAME, "port": 5432, "meta": {"exclusive": "true"}, "check": check}}


def test_switchovers_and_a_returning_primary_never_give_two_addresses(tmp_path):
    cluster = Cluster(tmp_path, 1, clients=2, flags=["-enable-local-script-checks"])
    [server] = cluster.servers
    primary, standby = (Database(tmp_path, agent) for agent in cluster.clients)
    # With these intervals, one check often passes before the other has failed.
    for database, interval in ((primary, "3s"), (standby, "1s")):
        path = tmp_path / f"{database.agent.name}.json"
        path.write_text(json.dumps(database.describe_service(interval)))
        database.agent.flags += (f"-config-file={path}",)
    answers = []
    is_done = threading.Event()

    def resolve():
        return [str(record.rdata) for record in server.dns(f"{NAME}.service.consul").rr]

    def observe():
        while not is_done.wait(0.02):
            answers.append(resolve())

    def count_passing():
        return sum(check["Status"] == "passing" for check in server.http("GET", f"/v1/health/checks/{NAME}"))

    def wait_for(database, claimants=1):
        until(lambda: resolve() == [database.agent.address] and count_passing() == claimants, "the new primary")

    with ExitStack() as stack:
        for database in (primary, standby):
            stack.callback(database.control, "stop", "--mode=immediate", check=False)
        primary.control("initdb", "-o", "--no-locale --no-sync --auth=trust --username=monitor")
        (primary.data / "pg_hba.conf").write_text("host all,replication all 127.0.0.0/8 trust\n")
        primary.start()
        copy = [locate("pg_basebackup"), "-h", primary.agent.address, "-U", "monitor", "-D", standby.data, "-N", "-c", "fast"]
        subprocess.run([*NOT_ROOT, *copy], check=True)
        standby.start(primary)
        stack.enter_context(running(cluster))
        wait_for(primary)
        observer = stack.enter_context(ThreadPoolExecutor()).submit(observe)
        stack.callback(is_done.set)

        for _ in range(20):
            primary.control("stop", "--mode=fast")
            standby.control("promote")
            primary, standby = standby, primary
            standby.start(primary)
            wait_for(primary)

        primary.control("stop", "--mode=immediate")
        standby.control("promote")
        wait_for(standby)
        settled = len(answers) + 1
        primary.start()
        wait_for(standby, claimants=2)
        standby.agent.signal(signal.SIGUSR2)
        standby.agent.wait()
        standby.agent.start().ready()
        seen = len(answers)
        until(lambda: len(answers) > seen + 100, "further lookups")
        is_done.set()
        observer.result()
    assert max(map(len, answers)) == 1
    assert all(answer == [standby.agent.address] for answer in answers[settled:])
