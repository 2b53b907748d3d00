"""Keys of `tls.sql`, as the other side of a handshake sees them. `list_cases` adds the marks `effect_of`."""

import contextlib
import ssl
from collections.abc import Iterator
from functools import partial

import pytest

from tests.agents.config_keys.tls_table import Case, Table, list_cases
from tests.framework.features.sql.agents import SqlAgent, run_sql_agent

from .raw_client import SSL_REQUEST, STARTUP, RawClient


@pytest.fixture(scope="module")
def listening(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SqlAgent, Table]]:
    directory = tmp_path_factory.mktemp("tls")
    table = Table(directory)
    with run_sql_agent(SqlAgent(directory, "s", "-dev", f"-config-file={table.file}")) as agent:
        yield agent, table


def probe(agent: SqlAgent, caller: ssl.SSLContext) -> bytes:
    with contextlib.suppress(ssl.SSLError, ConnectionError), RawClient(agent) as client:
        client.socket.sendall(SSL_REQUEST)
        assert client.socket.recv(1) == b"S"
        with caller.wrap_socket(client.socket) as connection:
            certificate = connection.getpeercert(binary_form=True) or b""
            connection.sendall(STARTUP)
            if connection.recv(1):
                return certificate
    return b""


@pytest.mark.parametrize(("block", "case"), list_cases("sql"))
def test_sql_port_applies_each_setting(listening: tuple[SqlAgent, Table], block: str, case: Case) -> None:
    agent, table = listening
    table.assert_effect(agent, block, case, partial(probe, agent))
