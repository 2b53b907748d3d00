"""Tests of the connection to the agent: addresses, TLS, Unix sockets, tokens and basic authentication."""

import base64
import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.api_client.client import _create_tls_context
from discovery.api_client.endpoint import TlsFiles
from tests.framework.command_line import TIMEOUT_SECONDS, FakeAgent, Result, run, start

KEYS_REQUEST = "GET /v1/kv/?keys=&separator=%2F"
KEYS_RESULT = Result(0, "a\n", "")


def run_query(address: str, **variables: str) -> Result:
    return run("kv", "get", "-keys", address=address, variables=variables)


def test_write_that_may_have_arrived_is_not_sent_to_the_next_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        urls = [f"http://127.0.0.1:{server.getsockname()[1]}" for server in (first, second)]
        process = start("kv", "put", "a", "b", address=urls[0], variables={"DISCOVERY_SERVERS": " ".join(urls)})
        with first.accept()[0] as connection:
            assert connection.recv(1) == b"P"
        assert f"The other servers are {urls[1]}" in process.communicate(timeout=TIMEOUT_SECONDS)[1]
        second.setblocking(False)
        with pytest.raises(BlockingIOError):
            second.accept()


@contextlib.contextmanager
def running_with_response(agent: FakeAgent) -> Iterator[FakeAgent]:
    agent.set_response(KEYS_REQUEST, ["a"])
    try:
        yield agent
    finally:
        agent.close()


def test_address_flag_overrides_the_environment(fake_agent: FakeAgent, loopback_address: str) -> None:
    with running_with_response(FakeAgent(loopback_address)) as other:
        assert run("kv", "get", "-keys", f"-http-addr={other.address}", address=fake_agent.address) == KEYS_RESULT
    assert fake_agent.request_lines == []


@pytest.mark.parametrize("form", ["{}", "http://{}", "http://{}/"])
def test_address_accepts_host_and_url(form: str, fake_agent: FakeAgent) -> None:
    with running_with_response(fake_agent):
        assert run_query(form.format(fake_agent.address)) == KEYS_RESULT


@pytest.mark.parametrize("form", [":{}", "http://:{}"])
def test_address_without_a_host_is_this_machine(form: str) -> None:
    with running_with_response(FakeAgent("127.0.0.1")) as agent:
        assert run_query(form.format(agent.address.rpartition(":")[2])) == KEYS_RESULT


@pytest.mark.parametrize(
    ("address", "text"),
    [
        ("tcp://127.0.0.1:8500", "Unknown protocol scheme: tcp"),
        ("http://", "invalid address '': host and port are expected"),
        ("127.0.0.1:99999", "invalid address '127.0.0.1:99999': host and port are expected"),
        ("http://fd00::1", "invalid address 'fd00::1': host and port are expected, as in [fd00::1]:8500"),
        ("a b:80", "invalid address 'a b:80': host and port are expected"),
    ],
)
def test_invalid_addresses_are_refused(address: str, text: str) -> None:
    assert run_query(address) == (1, "", f"Error connecting to Consul agent: {text}\n")


def test_unix_socket_address_is_supported(tmp_path: Path) -> None:
    with running_with_response(FakeAgent("", socket_path=tmp_path / "agent.sock")) as agent:
        assert run_query(agent.address) == KEYS_RESULT
    missing = run_query(f"unix://{tmp_path}/none")
    assert missing.code == 1
    assert missing.err.endswith(f"dial unix {tmp_path}/none: connect: no such file or directory\n")


def test_closed_connection_is_reported_as_eof(loopback_address: str) -> None:
    with socket.create_server((loopback_address, 0)) as listening:

        def hang_up() -> None:
            connection, _ = listening.accept()
            connection.recv(1000)
            connection.close()

        thread = threading.Thread(target=hang_up)
        thread.start()
        port = listening.getsockname()[1]
        result = run_query(f"{loopback_address}:{port}")
        thread.join()
    assert result.code == 1
    assert result.err.endswith(f'Get "http://{loopback_address}:{port}/v1/kv/?keys=&separator=%2F": EOF\n')


# --- Credentials ----------------------------------------------------------------------------------------------------


def read_sent_token(agent: FakeAgent, *flags: str, **variables: str) -> str | None:
    agent.set_response(KEYS_REQUEST, ["a"])
    assert run("kv", "get", *flags, "-keys", address=agent.address, variables=variables) == KEYS_RESULT
    return agent.requests[-1].headers.get("X-Consul-Token")


def test_token_sources_have_the_documented_precedence(fake_agent: FakeAgent, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("from-file\n")
    other = tmp_path / "other"
    other.write_text("  from-other-file  ")
    by_variable = {"CONSUL_HTTP_TOKEN": "from-variable"}
    by_file = {"CONSUL_HTTP_TOKEN_FILE": str(file)}
    assert read_sent_token(fake_agent) is None
    assert read_sent_token(fake_agent, **by_variable) == "from-variable"
    assert read_sent_token(fake_agent, **by_variable, **by_file) == "from-file"
    assert read_sent_token(fake_agent, "-token=from-flag", **by_variable, **by_file) == "from-flag"
    assert read_sent_token(fake_agent, f"-token-file={other}", **by_variable, **by_file) == "from-other-file"


@pytest.mark.parametrize("content", [b"# operator\nsecret\n", "secret".encode("utf-16-le"), "secret\u200b".encode()])
def test_token_file_with_more_than_a_token_is_named(fake_agent: FakeAgent, tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "token"
    file.write_bytes(content)
    result = run_query(fake_agent.address, CONSUL_HTTP_TOKEN_FILE=str(file))
    assert result.code == 1
    assert f"{file} : it has several lines or invisible characters" in result.err
    assert "secret" not in result.err


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (("-ca-file=ca.pem",), "Cannot specify -ca-file for an address without TLS!"),
        (("-client-cert=c.pem", "-client-key=k.pem"), "Cannot specify -client-cert for an address without TLS!"),
    ],
)
def test_connection_flag_without_effect_is_refused(fake_agent: FakeAgent, flags: tuple[str, ...], error: str) -> None:
    result = run("kv", "get", *flags, "-keys", address=fake_agent.address)
    assert (result.code, fake_agent.request_lines) == (1, [])
    assert result.err.startswith(error)


def test_missing_token_file_is_refused(fake_agent: FakeAgent) -> None:
    result = run("kv", "get", "-token-file=/nosuch", "-keys", address=fake_agent.address)
    text = "Error connecting to Consul agent: Error loading token file /nosuch : open /nosuch: no such file or directory\n"
    assert result == (1, "", text)
    assert fake_agent.request_lines == []


def test_basic_authentication_comes_from_the_environment(fake_agent: FakeAgent) -> None:
    fake_agent.set_response(KEYS_REQUEST, ["a"])
    assert run_query(fake_agent.address, CONSUL_HTTP_AUTH="name:pass:word") == KEYS_RESULT
    scheme, _, value = fake_agent.requests[-1].headers["Authorization"].partition(" ")
    assert (scheme, base64.b64decode(value)) == ("Basic", b"name:pass:word")


def test_namespace_of_the_environment_is_not_sent(fake_agent: FakeAgent) -> None:
    fake_agent.set_response(KEYS_REQUEST, ["a"])
    assert run_query(fake_agent.address, CONSUL_NAMESPACE="n") == KEYS_RESULT


# --- TLS ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    """Create a CA, a server certificate and a client certificate in a directory."""
    for arguments in (
        ("ca", "create"),
        ("cert", "create", "-server", "-additional-dnsname=agent.example"),
        ("cert", "create", "-cli"),
    ):
        assert run("tls", *arguments, directory=tmp_path).code == 0
    return tmp_path


@pytest.fixture
def tls_agent(certificates: Path, loopback_address: str) -> Iterator[FakeAgent]:
    """Run a fake agent with TLS that verifies client certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "dc1-server-consul-0.pem", certificates / "dc1-server-consul-0-key.pem")
    context.load_verify_locations(certificates / "consul-agent-ca.pem")
    context.verify_mode = ssl.CERT_OPTIONAL
    with running_with_response(FakeAgent(loopback_address, tls=context)) as agent:
        yield agent


def test_https_verifies_the_certificate_and_its_name(tls_agent: FakeAgent, certificates: Path) -> None:
    address, ca = f"https://{tls_agent.address}", str(certificates / "consul-agent-ca.pem")
    unknown = run_query(address)
    assert unknown.code == 1
    assert "tls: " in unknown.err
    assert "certificate" in unknown.err
    assert "Set -ca-file" in unknown.err
    other_name = run_query(address, CONSUL_CACERT=ca)
    assert other_name.code == 1
    assert f"IP address mismatch, certificate is not valid for '{tls_agent.address.split(':')[0]}'" in other_name.err
    assert "Set -tls-server-name" in other_name.err
    assert tls_agent.request_lines == []
    assert run_query(address, CONSUL_CACERT=ca, CONSUL_TLS_SERVER_NAME="server.dc1.consul") == KEYS_RESULT
    flags = (f"-ca-file={ca}", "-tls-server-name=agent.example")
    assert run("kv", "get", *flags, "-keys", address=address) == KEYS_RESULT


def test_https_is_configured_by_environment_variables(tls_agent: FakeAgent, certificates: Path) -> None:
    by_name = {"CONSUL_TLS_SERVER_NAME": "localhost"}
    (certificates / "authorities").mkdir()
    (certificates / "consul-agent-ca.pem").rename(certificates / "authorities" / "any-name.pem")
    assert (
        run_query(tls_agent.address, CONSUL_HTTP_SSL="true", CONSUL_CAPATH=str(certificates / "authorities"), **by_name)
        == KEYS_RESULT
    )
    assert run_query(tls_agent.address, CONSUL_HTTP_SSL="1", CONSUL_HTTP_SSL_VERIFY="false") == KEYS_RESULT
    wrong = run_query(tls_agent.address, CONSUL_HTTP_SSL="maybe")
    assert (wrong.code, wrong.out) == (1, "")
    assert "could not parse CONSUL_HTTP_SSL" in wrong.err


@pytest.mark.parametrize("verify", [True, False])
def test_only_verification_loads_the_certificates_of_the_system(
    verify: bool, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "consul-agent-ca.pem"))
    assert bool(_create_tls_context(TlsFiles(verify=verify)).get_ca_certs()) == verify


def test_client_certificate_is_sent(certificates: Path, loopback_address: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "dc1-server-consul-0.pem", certificates / "dc1-server-consul-0-key.pem")
    context.load_verify_locations(certificates / "consul-agent-ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    trust = {"CONSUL_CACERT": str(certificates / "consul-agent-ca.pem"), "CONSUL_TLS_SERVER_NAME": "localhost"}
    identity = {
        "CONSUL_CLIENT_CERT": str(certificates / "dc1-cli-consul-0.pem"),
        "CONSUL_CLIENT_KEY": str(certificates / "dc1-cli-consul-0-key.pem"),
    }
    with running_with_response(FakeAgent(loopback_address, tls=context)) as agent:
        assert run_query(f"https://{agent.address}", **trust, **identity) == KEYS_RESULT
        assert run_query(f"https://{agent.address}", **trust).code == 1


def test_invalid_tls_files_are_refused(tmp_path: Path) -> None:
    result = run_query("https://127.0.0.1:1", CONSUL_CACERT=str(tmp_path / "none"))
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith("Error connecting to Consul agent: TLS files cannot be used: ")


def test_https_to_a_plain_http_agent_fails_clearly(fake_agent: FakeAgent) -> None:
    result = run_query(f"https://{fake_agent.address}")
    assert result.code == 1
    assert ": tls: " in result.err
    assert "Traceback" not in result.err
