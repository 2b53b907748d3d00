"""Real clients give a canary with a weight of 10 in 100 between 7 and 13% of their lookups or requests.

For 2,000 independent draws, those limits are 4.5 standard deviations away, so one run in 100,000 fails by chance.
"""

import shutil
import subprocess
import threading
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.agents.dns.resolvers import HOST, Dnsmasq, Resolver, Unbound
from tests.framework.agents import DNS_PORT, Agent, Cluster, fresh_address, running
from tests.framework.operations.acls import Operator
from tests.framework.ports import free_port
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = [pytest.mark.processes("other programs"), pytest.mark.long]

COUNT = 2000
PORT = 9000
HAPROXY = """
global
    maxconn 200
defaults
    mode http
    timeout connect 30s
    timeout client 30s
    timeout server 30s
resolvers agent
    nameserver agent {agent}
    accepted_payload_size 4096
    hold timeout 10m
listen shop
    bind {address}
    balance roundrobin
    server-template shop 10 _shop._tcp.query.consul resolvers agent init-addr none
"""


class Backend(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.connection.getsockname()[0].encode())

    def log_message(self, format: str, *values: object) -> None:
        """Discard the message."""


@pytest.fixture(scope="module")
def tags() -> dict[str, str]:
    """Return the tag of each instance by its address. The canary has more instances than its share."""
    return {fresh_address(): tag for tag in ("blue", "blue", "blue", "green", "green")}


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory, tags: dict[str, str]) -> Iterator[Agent]:
    with running(Cluster(tmp_path_factory.mktemp("splits"), 1, clients=1)) as cluster:
        (client,) = cluster.clients
        for number, (address, tag) in enumerate(tags.items()):
            service = {"Service": "shop", "Tags": [tag], "Port": PORT}
            client.http("PUT", "/v1/catalog/register", {"Node": f"n{number}", "Address": address, "Service": service})
        yield client


@pytest.fixture(autouse=True)
def _split(agent: Agent) -> None:
    Operator(agent).run("query", "split", "shop", "blue=90", "green=10")


def assert_share(tags: dict[str, str], addresses: list[str]) -> None:
    counts = Counter(tags[each] for each in addresses)
    assert counts.total() == COUNT
    assert 0.07 <= counts["green"] / COUNT <= 0.13


@pytest.mark.skipif(shutil.which("dig") is None, reason="dig is not installed")
@pytest.mark.parametrize("kind", [None, Dnsmasq, Unbound])
def test_first_addresses_have_the_share(agent: Agent, tags: dict[str, str], tmp_path: Path, kind: type[Resolver] | None) -> None:
    server = [f"@{agent.address}", "-p", str(DNS_PORT)]
    with ExitStack() as stack:
        if kind is not None:
            if kind.path() is None:
                pytest.skip(f"{kind.package} is not installed")
            resolver = kind(tmp_path, f"{agent.address}:{DNS_PORT}")
            stack.callback(resolver.stop)
            resolver.start()
            server = [f"@{resolver.address}", "-p", str(resolver.port)]
        command = ["dig", *server, "+noall", "+question", "+answer", "-f", "-"]
        output = subprocess.run(command, input="shop.query.consul\n" * COUNT, capture_output=True, text=True, check=True).stdout
    answers = output.split(";shop.query.consul.")[1:]
    assert_share(tags, [each.splitlines()[1].split()[-1] for each in answers])


@pytest.mark.skipif(shutil.which("haproxy", path="/usr/sbin:/usr/bin:/sbin:/bin") is None, reason="haproxy is not installed")
def test_haproxy_requests_have_the_share_and_follow_changes(agent: Agent, tags: dict[str, str], tmp_path: Path) -> None:
    address = f"{HOST}:{free_port()}"
    config = tmp_path / "haproxy.cfg"
    config.write_text(HAPROXY.format(agent=f"{agent.address}:{DNS_PORT}", address=address))

    def send(count: int) -> list[str]:
        return [urllib.request.urlopen(f"http://{address}/", timeout=TIMEOUT_SECONDS).read().decode() for _ in range(count)]

    with ExitStack() as stack:
        for host in tags:
            backend = stack.enter_context(ThreadingHTTPServer((host, PORT), Backend))
            threading.Thread(target=backend.serve_forever, args=(0.02,), daemon=True).start()
            stack.callback(backend.shutdown)
        process = stack.enter_context(subprocess.Popen(["haproxy", "-db", "-f", str(config)]))
        stack.callback(process.kill)
        until(lambda: set(send(100)) == tags.keys(), "all instances to respond")
        assert_share(tags, send(COUNT))
        Operator(agent).run("query", "split", "shop", "blue=10", "green=90")
        until(lambda: sum(tags[each] == "green" for each in send(100)) > 80, "the new weights")
        Operator(agent).run("query", "split", "shop", "blue=100", "green=0")
        until(lambda: {tags[each] for each in send(100)} == {"blue"}, "the end of the canary")
