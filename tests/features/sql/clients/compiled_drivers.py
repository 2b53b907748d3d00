"""JDBC and pgx, with TLS and ACLs. They are downloaded and compiled, so only `scripts/suites/sql-clients` collects this file."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.framework.features.sql.agents import SQL_PORT

from .conftest import Account

DIRECTORY = Path(__file__).parent
JDBC_VERSION = "42.7.7"

pytestmark = pytest.mark.timeout(900)


def run_program(account: Account, directory: str, *command: str | Path) -> None:
    assert account.agent.ca
    environment = {
        "PGHOST": account.agent.address,
        "PGPORT": str(SQL_PORT),
        "PGPASSWORD": account.token,
        "PGSSLROOTCERT": str(account.agent.ca.file),
        "SERVICE": account.name,
    }
    subprocess.run(command, cwd=DIRECTORY / directory, env=os.environ | environment, check=True)


def test_jdbc_passes_its_checks(account: Account, tmp_path: Path) -> None:
    artifact = f"-Dartifact=org.postgresql:postgresql:{JDBC_VERSION}"
    subprocess.run(["mvn", "--quiet", "dependency:copy", artifact, f"-DoutputDirectory={tmp_path}"], cwd=tmp_path, check=True)
    # JDBC sends the zone of its process at the login, and with each time.
    zone = "-Duser.timezone=Asia/Kolkata"
    run_program(account, "jdbc", "java", zone, "-cp", tmp_path / f"postgresql-{JDBC_VERSION}.jar", "Checks.java")


def test_pgx_passes_its_checks(account: Account) -> None:
    run_program(account, "pgx", "go", "test", "-count=1", "-vet=off", ".")
