"""Tests of the address `::`, which stands for all addresses of IPv6 and IPv4."""

import http.client
import socket
from collections.abc import Sequence
from pathlib import Path

import dns.message
import dns.query
import pytest

from discovery.base.identifiers import expand_wildcard
from tests.framework.agents import Agent
from tests.framework.ports import free_port
from tests.framework.waiting import until


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["::"], ["0.0.0.0", "::"]),
        (["0:0::0"], ["0.0.0.0", "::"]),
        (["::", "0.0.0.0"], ["0.0.0.0", "::"]),
        (["127.0.0.1", "::", "::1"], ["0.0.0.0", "::"]),
        (["0.0.0.0"], ["0.0.0.0"]),
        (["::1", "10::"], ["::1", "10::"]),
    ],
)
def test_wildcard_has_one_socket_for_each_family(hosts: Sequence[str], expected: Sequence[str]) -> None:
    assert list(expand_wildcard(hosts)) == expected


def get_status(host: str, port: int, method: str, path: str) -> int:
    connection = http.client.HTTPConnection(host, port, timeout=10)
    try:
        connection.request(method, path)
        return connection.getresponse().status
    finally:
        connection.close()


@pytest.mark.parametrize("client_addr", ["::", "0.0.0.0 ::"])
@pytest.mark.processes("real clock")
def test_all_listeners_serve_both_families(tmp_path: Path, client_addr: str) -> None:
    ports = {name: free_port() for name in ("http", "dns", "grpc", "server", "serf_lan", "serf_wan")}
    etcd_port = free_port()
    agent = Agent(
        tmp_path,
        "s1",
        *("-dev", "-bind=::", "-advertise=127.0.0.1", f"-client={client_addr}"),
        *(f"-hcl=ports {{ {name} = {port} }}" for name, port in ports.items()),
        f'-hcl=etcd {{ enabled = true listen_client_urls = ["http://[::]:{etcd_port}"] }}',
        '-hcl=http_config { allow_write_http_from = ["127.0.0.0/8"] }',
    )
    query = dns.message.make_query("s1.node.consul", "A")
    try:
        agent.start()
        # HTTP is the last listener that an agent opens.
        until(lambda: get_status("::1", ports["http"], "GET", "/v1/status/leader"), "the HTTP listener")
        until(lambda: get_status("::1", etcd_port, "GET", "/version"), "etcd's listener")
        until(lambda: dns.query.tcp(query, "::1", 10, ports["dns"]).answer, "the node in the catalog")
        for host in ("127.0.0.1", "127.0.0.2", "::1"):
            for name, port in (ports | {"etcd": etcd_port}).items():
                with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
                    assert probe.connect_ex((host, port)) == 0, (host, name)
            assert dns.query.udp(query, host, 10, ports["dns"]).answer
            assert get_status(host, ports["http"], "PUT", "/v1/kv/a") == (403 if host == "::1" else 200)
    finally:
        agent.kill()
