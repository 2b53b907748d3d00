"""The life of the SQL process."""

import os
import signal
from pathlib import Path

import psutil
import psycopg
import pytest

from discovery.daemon.children.child import NICENESS, OOM_SCORE_ADJUSTMENT
from tests.framework.agents import Agent, run_agent
from tests.framework.certificates import Ca
from tests.framework.features.sql.agents import ACLS, MANAGEMENT_TOKEN, SqlAgent, run_sql_agent
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.waiting import until

from .raw_client import SSL_REQUEST, RawClient, encode, find_state


def has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def has_duckdb(pid: int) -> bool:
    return "duckdb" in Path(f"/proc/{pid}/maps").read_text()


def test_only_the_child_loads_the_engine_and_it_has_a_lower_priority(sql_agent: SqlAgent) -> None:
    sql_agent.query("SELECT 1")
    assert sql_agent.process is not None
    parent, child = sql_agent.process.pid, sql_agent.list_sql_processes()[-1]
    assert (has_duckdb(parent), has_duckdb(child)) == (False, True)
    assert psutil.Process(child).nice() == min(19, psutil.Process(parent).nice() + NICENESS)
    assert int(Path(f"/proc/{child}/oom_score_adj").read_text()) >= OOM_SCORE_ADJUSTMENT
    assert os.getpgid(child) != os.getpgid(parent)


def test_agent_without_the_port_has_no_child_and_no_library(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "off", "-dev")
    agent.program.insert(1, "-Ximporttime")
    try:
        agent.start().ready()
        assert agent.process is not None
        assert not psutil.Process(agent.process.pid).children()
    finally:
        agent.kill()
    assert "discovery.features.sql" in agent.log()
    assert [name for name in ("duckdb", "sqlglot", "daemon.children") if name in agent.log()] == []


def test_child_is_restarted_and_ends_with_the_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "secret")
    metrics = '-hcl=telemetry { prometheus_retention_time = "1m" }'
    with run_sql_agent(SqlAgent(tmp_path, "restart", "-dev", metrics)) as agent:
        (first,) = until(agent.list_sql_processes, "the first process")
        os.kill(first, signal.SIGKILL)
        until(lambda: "signal 9" in agent.log(), "the reason in the log")
        with agent.connect() as connection:
            _, second = agent.list_sql_processes()
            assert "CONSUL_HTTP_TOKEN" not in psutil.Process(second).environ()
            until(lambda: b"sql_connections 1" in agent.http("GET", "/v1/agent/metrics?format=prometheus"), "the metric")
            assert b"sql_restarts 1" in agent.http("GET", "/v1/agent/metrics?format=prometheus")
            os.kill(second, signal.SIGSTOP)
            agent.kill()
            until(lambda: has_ended(second), "the end of the child")
            with pytest.raises(psycopg.OperationalError):
                connection.execute("SELECT 1")


def offers_tls(agent: SqlAgent) -> bool:
    with RawClient(agent) as client:
        client.socket.sendall(SSL_REQUEST)
        return client.socket.recv(1) == b"S"


def test_client_agent_without_http_serves_with_an_issued_certificate(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    issuing = f"-hcl={files(ca, ca.issue('server', SERVER_NAME))} auto_encrypt {{ allow_tls = true }}"
    with run_agent(tmp_path, "s", "-dev", ACLS, issuing) as server:
        settings = f'ca_file = "{ca.file}" auto_encrypt {{ tls = true dns_san = ["c.example"] }} ports {{ http = -1 }}'
        acls = f'acl {{ enabled = true default_policy = "deny" tokens {{ default = "{MANAGEMENT_TOKEN}" }} }}'
        agent = SqlAgent(tmp_path, "c", f"-retry-join={server.address}", "-retry-interval=1s", f"-hcl={settings} {acls}")
        body = {"NodeIdentities": [{"NodeName": "s", "Datacenter": "dc1"}]}
        token = server.http("PUT", f"/v1/acl/token?token={MANAGEMENT_TOKEN}", body)
        try:
            agent.start()
            until(lambda: server.http("GET", f"/v1/catalog/node/c?token={MANAGEMENT_TOKEN}"), "the client agent", 120)
            until(lambda: server.http("GET", f"/v1/catalog/node/s?token={MANAGEMENT_TOKEN}"), "the server")
            (child,) = until(agent.list_sql_processes, "the process")
            until(lambda: offers_tls(agent), "the certificate to reach the process")
            with RawClient(agent) as client:
                assert b"c.example" in client.start_tls()
            with RawClient(agent) as client:
                assert find_state(client.log_in("")) == "28P01"
            with RawClient(agent) as client, RawClient(agent) as other:
                assert find_state(client.log_in(token["SecretID"])) == find_state(other.log_in(MANAGEMENT_TOKEN)) == ""
                assert client.exchange(encode(b"Q", "SELECT name FROM nodes"))[b"C"] == b"SELECT 1\0"
                server.http("DELETE", f"/v1/acl/token/{token['AccessorID']}?token={MANAGEMENT_TOKEN}")
                assert find_state(client.exchange(b"")) == "28000"
                agent.signal(signal.SIGINT)
                assert agent.wait(120) == 0
                assert find_state(other.exchange(b"")) == "57P01"
            assert has_ended(child)
            assert "child process ended" not in agent.log()
        finally:
            agent.kill()
