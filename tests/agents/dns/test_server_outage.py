"""DNS of a client agent whose servers cannot be reached.

Resolvers try another agent after SERVFAIL, but give up if there is no response within five seconds.
"""

import signal
from pathlib import Path

from dnslib import RCODE

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until


def response_code(agent: Agent, name: str) -> str:
    """Return the response code. Raises `TimeoutError` after five seconds."""
    return str(RCODE[agent.dns(name).header.rcode])


def test_dns_returns_servfail_before_resolvers_give_up(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        names = ("s1.node.consul", "consul.service.consul", "1.0.0.127.in-addr.arpa", "nothing.query.consul")
        until(lambda: response_code(client, names[0]) == "NOERROR", "the server to be in the catalog")
        server.signal(signal.SIGSTOP)
        assert [response_code(client, name) for name in names] == ["SERVFAIL"] * len(names)
        server.kill()
        assert [response_code(client, name) for name in names] == ["SERVFAIL"] * len(names)
