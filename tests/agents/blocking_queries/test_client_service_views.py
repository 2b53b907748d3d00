"""Views of a real client agent, with TLS and ACLs."""

from functools import partial
from pathlib import Path
from urllib.error import HTTPError

import pytest
from dnslib import RCODE

from tests.framework.agents import Cluster, background, running
from tests.framework.certificates import Ca
from tests.framework.operations.acls import ACL, MANAGEMENT, SERVER_ACL, create_token, manage
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.waiting import until
from tests.framework.workloads.service_watchers import read, register, watch_one_change

VERIFY = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
RULES = 'service "watched" { policy = "read" } node_prefix "node-" { policy = "read" }'


def test_view_serves_http_and_dns_until_the_token_or_the_server_is_gone(tmp_path: Path) -> None:
    ca, cluster = Ca(tmp_path), Cluster(tmp_path, 1, clients=1, flags=[f"-hcl={ACL}"])
    server, client = cluster.agents
    for agent, name in ((server, SERVER_NAME), (client, "client.dc1.consul")):
        agent.flags = (
            *agent.flags,
            f"-hcl=tls {{ internal_rpc {{ {files(ca, ca.issue(agent.name, name))} {VERIFY} }} }}",
        )
    server.flags = (*server.flags, f"-hcl={SERVER_ACL}")
    with running(cluster), background() as pool:
        until(lambda: watch_one_change(client, server, MANAGEMENT) == "streaming", "a change from the view")
        (_, owner), (accessor, secret) = (create_token(server, name, RULES) for name in ("owner", "second"))
        index, _, nodes = read(server, f"token={secret}")

        def is_from_view(query: str) -> bool:
            return read(client, query) == (index, "streaming", nodes)

        for query in (f"index=1&token={owner}", *(f"{mode}&token={secret}" for mode in ("index=1", "stale"))):
            until(partial(is_from_view, query), f"the view to answer {query}")
        assert read(client, f"cached&token={secret}")[::2] == (index, nodes)
        for mode in ("", "consistent&index=1", "max_stale=1ns", "max_stale=1ns&index=1"):
            assert read(client, f"{mode}&token={secret}") == (index, "blocking-query", nodes)

        def resolve() -> int:
            return len(client.dns("watched.service.consul", "SRV", tcp=True).rr)

        manage(client, "PUT", "/v1/agent/token/default", {"Token": secret})
        assert [resolve() for _ in range(3)] == [len(nodes)] * 3
        register(server, "node-new", MANAGEMENT)
        until(lambda: resolve() == len(nodes) + 1, "DNS to have the new instance")
        waiting = pool.submit(read, client, f"index={read(client, '')[0]}")
        assert [resolve() for _ in range(3)] == [len(nodes) + 1] * 3
        manage(server, "DELETE", f"/v1/acl/token/{accessor}")
        with pytest.raises(HTTPError, match="403"):
            waiting.result()
        until(lambda: not resolve(), "DNS to stop using the view of the other token")

        manage(client, "PUT", "/v1/agent/token/default", {"Token": owner})
        assert [resolve() for _ in range(3)] == [len(nodes) + 1] * 3
        server.kill()
        until(lambda: client.dns("watched.service.consul", "SRV", tcp=True).header.rcode == RCODE.SERVFAIL, "DNS to fail")
        assert client.status_of("GET", "/v1/health/service/watched?stale")[0] == 500
        assert "Traceback" not in client.log()
