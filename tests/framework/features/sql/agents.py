"""Agent processes with a SQL port."""

import contextlib
import re
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.rows import TupleRow

from tests.framework.agents import Agent
from tests.framework.certificates import Ca

SQL_PORT = 8432
MANAGEMENT_TOKEN = "5f0e8a52-7c1d-4b39-a6e4-92d3c8b1f704"
CERTIFICATE_NAME = "localhost"
ACLS = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}'


class SqlAgent(Agent):
    """Agent with a SQL port. Its HTTP requests use `token`, unless their path has one."""

    def __init__(
        self, directory: Path, name: str, *flags: str, token: str = "", ca: Ca | None = None, port: int = SQL_PORT
    ) -> None:
        super().__init__(directory, name, f"-sql-port={port}", *flags)
        self.port = port
        self.token = token
        self.ca = ca
        """Issuer of the port's certificate, which has the name `CERTIFICATE_NAME`. None: the port has no TLS."""

    def exchange(
        self, method: str, path: str, body: object = None, *, timeout: float = 15.0
    ) -> tuple[int, dict[str, str], bytes]:
        if self.token and "token=" not in path:
            path += f"{'&' if '?' in path else '?'}token={self.token}"
        return super().exchange(method, path, body, timeout=timeout)

    def create_token(self, rules: str) -> dict[str, Any]:
        """Create a policy, and return a new token that has it: `SecretID`, `AccessorID`, `Policies` and so on."""
        policy = self.http("PUT", "/v1/acl/policy", {"Name": f"policy-{uuid.uuid4()}", "Rules": rules})
        return dict(self.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}))

    def conninfo(self, token: str | None = None, **overrides: str) -> str:
        """Return the connection string for libpq and psql. The default token is that of the HTTP requests."""
        values = {"host": CERTIFICATE_NAME, "hostaddr": self.address, "port": str(self.port), "dbname": "discovery"}
        values |= {"user": "test", "password": self.token if token is None else token, "gssencmode": "disable"}
        if self.ca is not None:
            values |= {"sslmode": "verify-full", "sslrootcert": str(self.ca.file)}
        return make_conninfo("", **values | overrides)

    def connect(self, token: str | None = None, *, autocommit: bool = True, **overrides: str) -> psycopg.Connection[TupleRow]:
        return psycopg.connect(self.conninfo(token, **overrides), autocommit=autocommit)

    def list_sql_processes(self) -> list[int]:
        """Return the ids of all SQL processes that the agent has started, oldest first."""
        return [int(number) for number in re.findall(r"child process started: process=sql pid=(\d+)", self.log())]

    def query(self, statement: str, token: str | None = None) -> list[TupleRow]:
        """Return the rows of one statement, over a new connection."""
        with self.connect(token) as connection:
            return connection.execute(statement.encode()).fetchall()


@contextlib.contextmanager
def run_sql_agent(agent: SqlAgent) -> Iterator[SqlAgent]:
    """Start an agent, wait until it is ready, and kill it afterwards."""
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def run_secure_agent(directory: Path, name: str, *flags: str) -> contextlib.AbstractContextManager[SqlAgent]:
    """Run an agent in development mode, with TLS on the SQL port and ACLs that deny by default."""
    ca = Ca(directory)
    certificate, key = ca.issue(name, CERTIFICATE_NAME)
    tls = f'-hcl=tls {{ sql {{ ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}" }} }}'
    return run_sql_agent(SqlAgent(directory, name, "-dev", ACLS, tls, *flags, token=MANAGEMENT_TOKEN, ca=ca))
