"""The limits and protections of the SQL port, on an agent whose configuration the tests reload."""

import json
import re
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from ipaddress import ip_address
from pathlib import Path

import psutil
import psycopg
import pytest

from discovery.features.sql.process.server import LOGIN_SECONDS, MAX_LOGINS, MAX_RUNNING_STATEMENTS
from tests.framework.certificates import Ca
from tests.framework.features.sql.agents import ACLS, CERTIFICATE_NAME, MANAGEMENT_TOKEN, SqlAgent, run_sql_agent
from tests.framework.ports import free_port
from tests.framework.waiting import until

from .raw_client import STARTUP, RawClient, encode, find_state
from .sessions import observe

MAX_MEMORY_MIB = 320
ENDLESS = "SELECT count(*) FROM generate_series(1, 2000000000) a(i), generate_series(1, 100000) b(j) WHERE i + 0.5 = j * 2"
ROWS = "FROM generate_series(1, 2000000000) t(n)"
DOUBLING = "WITH RECURSIVE t(s) AS (SELECT repeat('x', 1000) UNION ALL SELECT s || s FROM t) SELECT max(s) FROM t"
TOO_LARGE = (
    "SELECT repeat('x', 900000000)",
    "SELECT length(repeat(repeat('x', 30000), 30000) || 'y')",
    f"SELECT string_agg(repeat('x', 10000), '') {ROWS}",
    f"SELECT array_agg(repeat('x', 10000) || n) {ROWS}",
    f"SELECT repeat('x', 10000) || n {ROWS} ORDER BY 1",
    f"SELECT repeat('x', 10000) || n {ROWS}",
    DOUBLING,
)
TOO_SLOW = (
    ENDLESS,
    "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n FROM t) SELECT count(*) FROM t",
    f"SELECT max(md5(n::text)) {ROWS}",
    # The parser needs exponential time for these.
    "SELECT " + "ARRAY[" * 25 + "1" + "]" * 25,
    "SELECT 1 FROM a" + " JOIN a" * 40,
)


def run_limited(directory: Path) -> AbstractContextManager[SqlAgent]:
    ca = Ca(directory)
    certificate, key = ca.issue("limited", CERTIFICATE_NAME)
    settings = f"""-hcl=
        addresses {{ sql = "0.0.0.0" }}
        tls {{ sql {{ ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}" }} }}
        sql {{ max_memory = "{MAX_MEMORY_MIB}MiB" }}
        http_config {{ allow_write_http_from = ["127.0.0.1/32"] block_endpoints = ["/v1/session"] }}
        audit {{ enabled = true sink "file" {{ type = "file" format = "json" path = "{directory}/audit.json" }} }}
    """
    (directory / "reloaded.hcl").touch()
    flags = ("-dev", ACLS, settings, f"-config-file={directory}/reloaded.hcl")
    return run_sql_agent(SqlAgent(directory, "limited", *flags, token=MANAGEMENT_TOKEN, ca=ca, port=free_port()))


@pytest.fixture(scope="module")
def limited(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlAgent]:
    with run_limited(tmp_path_factory.mktemp("limited")) as agent:
        yield agent


@pytest.fixture
def attacked(tmp_path: Path) -> Iterator[SqlAgent]:
    """Yield an agent for one test that exhausts its memory, which the allocator keeps for some seconds."""
    with run_limited(tmp_path) as agent:
        yield agent


@contextmanager
def configured(agent: SqlAgent, text: str) -> Iterator[None]:
    """Add settings for a while. Limits apply to the next login, whose result reaches the process after them."""

    def reload(content: str) -> None:
        agent.log_file.with_name("reloaded.hcl").write_text(content)
        agent.http("PUT", "/v1/agent/reload", timeout=120)

    reload(text)
    try:
        yield
    finally:
        reload("")
        until(lambda: can_connect(agent), "the previous settings")


def can_connect(agent: SqlAgent, **overrides: str) -> bool:
    try:
        agent.connect(None, autocommit=True, **overrides).close()
    except psycopg.OperationalError:
        return False
    return True


def can_query(agent: SqlAgent) -> bool:
    try:
        return agent.query("SELECT length(repeat('x', 20000000))") == [(20000000,)]
    except psycopg.Error:
        return False


@pytest.mark.effect_of("ports.sql", "addresses.sql")
def test_exposed_port_asks_for_no_password_without_tls(limited: SqlAgent) -> None:
    with RawClient(limited) as client:
        messages = client.exchange(STARTUP)
    assert (list(messages), find_state(messages)) == ([b"E"], "28000")
    # The wildcard also covers an address that is not `client_addr`.
    socket.create_connection(("127.9.8.7", limited.port), timeout=30).close()


def test_http_protections_see_the_address_of_the_client(limited: SqlAgent) -> None:
    insert = encode(b"Q", "INSERT INTO kv (key, value) VALUES ('from', 'here')")
    with RawClient(limited, source="127.9.8.7") as client:
        client.log_in(limited.token)
        assert b"Access is restricted" in client.exchange(insert)[b"E"]
        assert b"Endpoint is blocked" in client.exchange(encode(b"Q", "SELECT * FROM sessions"))[b"E"]
    with RawClient(limited) as client:
        client.log_in(limited.token)
        assert client.exchange(insert)[b"C"] == b"INSERT 0 1\0"

    def list_writers() -> set[str]:
        lines = [line for file in limited.log_file.parent.glob("audit*") for line in file.read_text().splitlines()]
        return {json.loads(line)["payload"]["request"]["remote_addr"] for line in lines if "/v1/txn" in line}

    until(lambda: list_writers() == {"127.0.0.1", "127.9.8.7"}, "both clients in the audit log")


def test_reload_can_require_client_certificates(limited: SqlAgent) -> None:
    assert limited.ca is not None
    certificate, key = limited.ca.issue("client")
    Path(key).chmod(0o600)
    with configured(limited, "tls { sql { verify_incoming = true } }"):
        until(lambda: not can_connect(limited), "the rejection")
        assert can_connect(limited, sslcert=certificate, sslkey=key)


def test_renewed_certificate_is_used_without_a_reload(limited: SqlAgent) -> None:
    assert limited.ca is not None
    with limited.connect() as connection:
        limited.ca.issue("limited", CERTIFICATE_NAME, "renewed.example")
        until(lambda: can_connect(limited, host="renewed.example"), "the new certificate")
        assert connection.execute("SELECT 1").fetchall() == [(1,)]


def test_process_that_starts_with_an_unusable_key_has_the_certificate_of_its_agent(limited: SqlAgent) -> None:
    assert can_connect(limited)
    key_file = limited.data_dir.parent / "limited.key"
    key, started = key_file.read_bytes(), limited.list_sql_processes()
    key_file.write_text("not a key")
    try:
        psutil.Process(started[-1]).kill()
        until(lambda: limited.list_sql_processes() != started and can_connect(limited), "a connection to the next process")
    finally:
        key_file.write_bytes(key)


@pytest.mark.effect_of("sql.max_connections")
def test_connections_above_the_limit_are_refused(limited: SqlAgent) -> None:
    with limited.connect(), configured(limited, "sql { max_connections = 1 }"), RawClient(limited) as client:
        assert find_state(client.log_in(limited.token)) == "53300"


def test_unfinished_logins_do_not_keep_others_out(limited: SqlAgent) -> None:
    assert can_connect(limited)
    with ExitStack() as clients:
        slow = clients.enter_context(RawClient(limited))
        first, *_ = [clients.enter_context(RawClient(limited, source=f"127.9.8.{5 + n % 2}")) for n in range(MAX_LOGINS)]
        assert can_connect(limited)
        first.socket.settimeout(LOGIN_SECONDS / 2)
        assert first.exchange(b"") == {}
        assert b"Z" in slow.log_in(limited.token)
    until(lambda: "too many unfinished logins" in limited.log(), "the warning")


def test_operator_can_connect_and_see_who_holds_the_connections(limited: SqlAgent) -> None:
    leaking, other = limited.create_token(""), limited.create_token("")
    operator = limited.create_token('operator = "write"')
    holders = "SELECT usename, client_addr, state, count(*) FROM pg_stat_activity GROUP BY 1, 2, 3 ORDER BY 4 DESC"
    with configured(limited, "sql { max_connections = 6 }"), ExitStack() as clients:

        def log_in(token: dict[str, str], source: str) -> str:
            return find_state(clients.enter_context(RawClient(limited, source)).log_in(token["SecretID"]))

        until(lambda: limited.query("SELECT count(*) FROM pg_stat_activity") == [(1,)], "the end of earlier connections")
        assert [log_in(leaking, "127.9.8.4") for _ in range(4)] == ["", "", "", "53300"]
        connection = clients.enter_context(limited.connect(other["SecretID"]))
        assert [log_in(other, "127.0.0.1") for _ in range(2)] == ["", "53300"]
        assert {row[0] for row in connection.execute(holders.encode())} == {other["AccessorID"]}
        connection = clients.enter_context(limited.connect(operator["SecretID"]))
        assert connection.execute(holders.encode()).fetchone() == (leaking["AccessorID"], ip_address("127.9.8.4"), "idle", 3)
        limited.http("PUT", f"/v1/acl/token/{operator['AccessorID']}", {"Policies": []})
        until(lambda: len(connection.execute(holders.encode()).fetchall()) == 1, "the other tokens to disappear")


@pytest.mark.effect_of("sql.idle_timeout", "sql.idle_transaction_timeout")
def test_idle_connections_end_unless_they_listen(limited: SqlAgent) -> None:
    timeouts = 'sql { idle_timeout = "1s" idle_transaction_timeout = "1s" }'
    with configured(limited, timeouts), RawClient(limited) as listener, RawClient(limited) as idle, RawClient(limited) as opened:
        for client, text in ((listener, 'LISTEN "kv:idle"'), (idle, "SET idle_session_timeout = 0"), (opened, "LISTEN nodes")):
            client.log_in(limited.token)
            assert find_state(client.exchange(encode(b"Q", text))) == ""
        opened.exchange(encode(b"Q", "BEGIN; INSERT INTO kv VALUES ('idle', 'x')"))
        assert [find_state(client.exchange(b"")) for client in (idle, opened)] == ["57P05", "25P03"]
        assert find_state(listener.exchange(encode(b"Q", "SET idle_session_timeout = '1h'"))) == "22023"
        assert limited.get("idle") is None


@pytest.mark.effect_of("sql.statement_timeout")
def test_statement_is_cancelled_after_the_configured_time(limited: SqlAgent) -> None:
    with configured(limited, 'sql { statement_timeout = "200ms" }'), RawClient(limited) as client:
        client.log_in(limited.token)
        assert b"200ms" in client.exchange(encode(b"Q", "SHOW statement_timeout"))[b"D"]
        # The default would cancel the statement too, after 30 s.
        client.socket.settimeout(28)
        assert find_state(client.exchange(encode(b"Q", ENDLESS))) == "57014"


@pytest.mark.effect_of("sql.max_memory")
def test_statement_that_needs_more_than_the_configured_memory_fails(attacked: SqlAgent) -> None:
    """It would fit into the default."""
    statement = "SELECT length(string_agg(repeat('x', 10000), '')) FROM generate_series(1, {})"
    assert attacked.query(statement.format(100)) == [(1_000_000,)]
    with pytest.raises(psycopg.OperationalError):
        attacked.query(statement.format(13000))


def test_statements_above_the_limit_of_a_token_wait(limited: SqlAgent) -> None:
    token = limited.create_token("")
    with ExitStack() as clients:
        waiting = clients.enter_context(limited.connect(token["SecretID"]))
        waiting.execute("SET statement_timeout = '200ms'")
        busy = [clients.enter_context(RawClient(limited)) for _ in range(MAX_RUNNING_STATEMENTS)]
        for client in busy:
            client.log_in(token["SecretID"])
        for client in busy:
            client.socket.sendall(encode(b"Q", ENDLESS))
        # The parser would reject this statement at once.
        until(lambda: observe(waiting, "SELECT FROM FROM")[0] == "57014", "all turns to be taken")
        assert limited.query("SELECT 1") == [(1,)]
        limited.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")


def test_slow_statement_blocks_no_other_and_needs_its_key_to_be_cancelled(limited: SqlAgent) -> None:
    def cancel(key: bytes) -> bool:
        """Send a cancel request, and return whether the statement has ended."""
        with RawClient(limited) as other:
            assert other.exchange(struct.pack("!ii", 16, 80877102) + key) == {}
        return slow.done()

    with configured(limited, 'sql { statement_timeout = "10m" }'), RawClient(limited) as client, ThreadPoolExecutor() as threads:
        key = client.log_in(limited.token)[b"K"]
        slow = threads.submit(client.exchange, encode(b"Q", ENDLESS))
        for _ in range(3):
            cancel(key[:-1] + bytes([key[-1] ^ 1]))
            assert limited.query("SELECT 1") == [(1,)]
        assert not slow.done()
        until(lambda: cancel(key), "the cancellation")
        assert b"user request" in slow.result()[b"E"]


def test_engine_of_a_token_starts_no_threads(limited: SqlAgent) -> None:
    """Their stacks would count toward the limit on memory."""
    limited.query("SELECT 1")
    child = psutil.Process(limited.list_sql_processes()[-1])
    before = child.num_threads()
    limited.query("SELECT 1", limited.create_token("")["SecretID"])
    # The pool for statements may have grown.
    assert child.num_threads() <= before + 3


def test_hostile_statements_harm_neither_the_agent_nor_later_clients(attacked: SqlAgent) -> None:
    def attack(statement: str) -> str | None:
        """Return the SQLSTATE, or None if the process has ended."""
        until(lambda: can_connect(attacked), "the process", 120)
        with ThreadPoolExecutor() as threads:
            running = threads.submit(attacked.query, statement)
            assert attacked.http("PUT", "/v1/kv/alive", b"1", timeout=120) is True
            error = running.exception()
        assert isinstance(error, psycopg.Error), statement
        return error.sqlstate

    with configured(attacked, 'sql { statement_timeout = "200ms" }'):
        assert [attack(statement) for statement in TOO_SLOW] == ["57014"] * len(TOO_SLOW)
    for statement in TOO_LARGE:
        # On a very busy machine, the timeout may come first.
        assert attack(statement) in ("53200", "54000", "57014", None), statement
    until(lambda: can_query(attacked), "the freed memory", 120)
    status = Path(f"/proc/{attacked.list_sql_processes()[-1]}/status").read_text()
    # The code of the libraries is in memory too.
    assert int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10 < MAX_MEMORY_MIB + 200
