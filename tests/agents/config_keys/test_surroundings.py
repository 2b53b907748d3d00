"""Keys whose effect needs what only agents in virtual time can get: a syslog daemon, a public client, or a quarter of an hour."""

import socket
import tempfile
from pathlib import Path

import pytest

from tests.framework.agents import Cluster, run_agent, running
from tests.framework.virtual.agents import run_virtual_agents

from .queries import ask_with_edns, measure_wait, register_web

LOCAL3_NOTICE = 19 * 8 + 5


@pytest.mark.effect_of("enable_syslog", "syslog_facility")
def test_syslog_receives_the_log_with_its_facility(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as daemon:
        monkeypatch.setattr("discovery.telemetry.log_outputs._SYSLOG_ADDRESS", f"{directory}/log")
        daemon.bind(f"{directory}/log")
        daemon.listen()
        daemon.setblocking(False)
        flags = ("-dev", "-log-level=info", "-syslog", '-hcl=syslog_facility = "LOCAL3"')
        with run_virtual_agents(0), run_agent(tmp_path, "n1", *flags), daemon.accept()[0] as connection:
            assert connection.recv(4096, socket.MSG_DONTWAIT).startswith(b"<%d>consul[" % LOCAL3_NOTICE)


@pytest.mark.effect_of("dns_config.udp_size_limit")
def test_udp_response_to_a_public_address_has_a_size_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.dns.options.is_public", lambda _: True)
    with run_virtual_agents(0), run_agent(tmp_path, "n1", "-dev", "-hcl=dns_config { udp_size_limit = 700 }") as agent:
        register_web(agent)
        assert 512 < len(ask_with_edns(agent, "web.service.consul")) <= 700


@pytest.mark.long
def test_query_at_a_client_waits_longer_than_the_default_limit(tmp_path: Path) -> None:
    with run_virtual_agents(0), running(Cluster(tmp_path, 1, clients=1, flags=["-max-query-time=20m"])) as cluster:
        assert measure_wait(cluster.clients[0], "kv/none?", "15m") >= 900
