"""Recursors that do not respond must not affect the rest of the agent, even if it can open only few files."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from dnslib import DNSRecord

from tests.framework.agents import DNS_PORT, Agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("real clock")

OPEN_FILES = 400
FLOOD_SIZE = 2000
HOST = "127.0.0.1"
QUERY = DNSRecord.question("00000000.example.org").pack().replace(b"%", b"%%").replace(b"00000000", b"%08d")


@contextmanager
def silent_recursor() -> Iterator[str]:
    """Yield the address of a DNS server that accepts queries over UDP and TCP, but never responds."""
    with socket.create_server((HOST, 0)) as tcp, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(tcp.getsockname())
        yield f"{HOST}:{tcp.getsockname()[1]}"


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    with silent_recursor() as recursor:
        started = Agent(tmp_path, "n1", "-dev", f"-recursor={recursor}")
        # The soft limit is lower, as on most systems.
        started.prefix = ["/bin/sh", "-c", f'ulimit -Sn 200; ulimit -Hn {OPEN_FILES}; exec "$@"', "sh"]
        try:
            yield started.start().ready()
        finally:
            started.kill()


class Flood(threading.Thread):
    """Thread that sends about 2000 queries per second for different names from 20 addresses until `stop`."""

    def __init__(self, agent: Agent) -> None:
        super().__init__(daemon=True)
        self._agent = agent
        self._stopped = threading.Event()
        self.sent = 0

    def run(self) -> None:
        with ExitStack() as stack:
            senders = [stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) for _ in range(20)]
            for number, sender in enumerate(senders):
                sender.bind((f"127.0.9.{number + 1}", 0))
            while not self._stopped.wait(0.01):
                for sender in senders:
                    self.sent += 1
                    sender.sendto(QUERY % self.sent, (self._agent.address, DNS_PORT))

    def stop(self) -> None:
        self._stopped.set()
        self.join()


def test_flood_of_foreign_names_does_not_affect_other_requests(agent: Agent) -> None:
    flood = Flood(agent)
    flood.start()
    try:
        until(lambda: flood.sent > FLOOD_SIZE, "the flood")
        for number in range(20):
            assert agent.put(f"key{number}", b"1")
        for tcp in (False, True):
            assert agent.dns("n1.node.consul", tcp=tcp).rr
            assert agent.dns("consul.service.consul", tcp=tcp).rr
    finally:
        flood.stop()
    until(lambda: "too many are waiting" in agent.log(), "the warning")
    log = agent.log()
    assert "Too many open files" not in log
    assert f"soft=200 hard={OPEN_FILES}" in log


def test_idle_tcp_connections_to_dns_leave_descriptors_for_http(agent: Agent) -> None:
    with ExitStack() as stack:
        for _ in range(OPEN_FILES):
            stack.enter_context(socket.create_connection((agent.address, DNS_PORT), timeout=30))
        for number in range(20):
            assert agent.put(f"key{number}", b"1")
    assert "Too many open files" not in agent.log()
