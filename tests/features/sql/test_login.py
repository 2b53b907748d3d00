"""What happens before a client of the SQL port may send statements."""

import struct

import psycopg
import pytest

from tests.framework.features.sql.agents import SqlAgent
from tests.framework.waiting import until

from .raw_client import GSS_REQUEST, SSL_REQUEST, STARTUP, RawClient, encode, encode_body, encode_execute, find_state


def test_port_without_acls_asks_for_no_password(sql_agent: SqlAgent) -> None:
    assert sql_agent.query("SELECT name FROM nodes WHERE name = 'plain'") == [("plain",)]


@pytest.mark.parametrize("password", ["", " ", "wrong", "anonymous", "a\r\nX-Consul-Token: b", "é"])
def test_password_that_is_not_a_token_is_refused(secure_agent: SqlAgent, password: str) -> None:
    with RawClient(secure_agent) as client:
        assert find_state(client.log_in(password)) == "28P01"


@pytest.mark.parametrize(
    ("data", "state"),
    [
        (SSL_REQUEST + STARTUP, "08P01"),
        (GSS_REQUEST + STARTUP, "08P01"),
        (struct.pack("!i", 10_005), "54000"),
        (struct.pack("!i", 3), "08P01"),
        (struct.pack("!ii", 8, 2 << 16), "0A000"),
        (STARTUP + b"p" + struct.pack("!i", 10_005), "54000"),
        (STARTUP + encode(b"Q", "SELECT 1"), "08P01"),
    ],
    ids=["after-ssl", "after-gss", "long", "short", "version", "long-password", "no-password"],
)
def test_invalid_login_gets_a_fatal_error(secure_agent: SqlAgent, data: bytes, state: str) -> None:
    with RawClient(secure_agent) as client:
        assert find_state(client.exchange(data)) == state


def test_refused_gss_may_be_followed_by_tls_but_not_repeated(secure_agent: SqlAgent) -> None:
    with RawClient(secure_agent) as client:
        client.socket.sendall(GSS_REQUEST)
        assert client.socket.recv(1) == b"N"
        client.start_tls()
        assert find_state(client.exchange(SSL_REQUEST)) == "08P01"


def test_port_without_a_certificate_declines_tls(sql_agent: SqlAgent) -> None:
    with pytest.raises(psycopg.OperationalError, match="server does not support SSL"):
        sql_agent.connect(sslmode="require")


@pytest.mark.parametrize("end", ["deleted", "replaced"])
def test_token_loses_its_permissions_on_an_open_connection(secure_agent: SqlAgent, end: str) -> None:
    token = secure_agent.create_token('node "secure" { policy = "read" }')
    with RawClient(secure_agent) as client:
        client.log_in(token["SecretID"])
        query = encode(b"Q", "SELECT name FROM nodes")
        assert b"secure" in client.exchange(query)[b"D"]
        if end == "deleted":
            secure_agent.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")
            assert find_state(client.exchange(b"")) == "28000"
        else:
            secure_agent.http("PUT", f"/v1/acl/token/{token['AccessorID']}", {"Policies": []})
            until(lambda: client.exchange(query).get(b"C") == b"SELECT 0\0", "the rows to disappear")


def test_token_loses_its_permissions_in_a_transaction_and_a_portal(secure_agent: SqlAgent) -> None:
    secure_agent.put("withdrawn", b"value")
    token = secure_agent.create_token('key "withdrawn" { policy = "read" } node "secure" { policy = "read" }')
    key, nodes = encode(b"Q", "SELECT value FROM kv WHERE key = 'withdrawn'"), encode(b"Q", "SELECT name FROM nodes")
    portal = encode_body(b"P", b"\0SELECT name FROM nodes, generate_series(1, 3)\0\0\0") + encode_body(b"B", b"p\0\0" + bytes(6))
    with RawClient(secure_agent) as reader, RawClient(secure_agent) as suspended, RawClient(secure_agent) as other:
        for client in (reader, suspended, other):
            client.log_in(token["SecretID"])
            client.exchange(encode(b"Q", "BEGIN; SAVEPOINT start"))
        assert b"value" in reader.exchange(key)[b"D"]
        assert b"secure" in suspended.exchange(portal + encode_execute("p", 1))[b"D"]
        assert b"secure" in suspended.exchange(encode_execute("p", 1))[b"D"]
        secure_agent.http("PUT", f"/v1/acl/token/{token['AccessorID']}", {"Policies": []})
        until(lambda: other.exchange(nodes)[b"C"] == b"SELECT 0\0", "a transaction without keys to continue")
        assert find_state(suspended.exchange(encode_execute("p", 1))) == find_state(reader.exchange(key)) == "40001"
        reader.exchange(encode(b"Q", "ROLLBACK TO start"))
        assert find_state(reader.exchange(key)) == "40001"
        reader.exchange(encode(b"Q", "ROLLBACK"))
        assert reader.exchange(key)[b"C"] == b"SELECT 0\0"


def test_log_has_accessor_and_duration_but_no_text(secure_agent: SqlAgent) -> None:
    token = secure_agent.create_token("")
    with secure_agent.connect(token["SecretID"]) as connection:
        connection.execute("SELECT 'confidential'")
        for statement in (b"SELECT 'confidential'::int", b"VACUUM confidential", b"SELECT confidential confidential ,"):
            with pytest.raises(psycopg.Error):
                connection.execute(statement)
    until(lambda: secure_agent.log().count(f"accessor={token['AccessorID']} duration=") >= 4, "the lines of the statements")
    assert "confidential" not in secure_agent.log()
    assert token["SecretID"] not in secure_agent.log()
