"""Peering with a real Consul 1.16.4, in both roles. Each cluster has three servers, TLS, and ACLs that deny by default.

The variable CONSUL_PEERING_PROGRAM has the path of the program.
"""

import asyncio
import base64
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from dnslib import RCODE

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.peering.transport import dial
from discovery.wire.grpc import GrpcError, Status
from tests.features.dataplane import client as dataplane
from tests.framework.agents import running
from tests.framework.waiting import until

from .clusters import Pair, Side, establish

PROGRAM = os.environ.get("CONSUL_PEERING_PROGRAM", "")
pytestmark = [
    pytest.mark.skipif(not PROGRAM, reason="Consul 1.16.4 is not part of CI; set CONSUL_PEERING_PROGRAM"),
    pytest.mark.processes("other programs"),
    pytest.mark.long,
    pytest.mark.timeout(900),
]
RECONNECTION_SECONDS = 240
"""Consul's dialer pauses for up to 64 s after each address."""


@pytest.fixture(params=["acceptor", "dialer"], ids=lambda role: f"consul-{role}")
def pair(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Pair]:
    flags = ("-hcl=disable_update_check = true", "-hcl=performance { raft_multiplier = 2 }")
    pair = Pair(*(Side(tmp_path, name, servers=3, is_secure=True, flags=flags) for name in ("west", "east")))
    consul, ours = pair if request.param == "acceptor" else reversed(pair)
    for server in consul.cluster.servers:
        server.program = [PROGRAM]
    with ExitStack() as stack:
        for side in pair:
            for server in side.cluster.servers:
                # DNS uses the default token.
                server.flags += (f'-hcl=acl {{ tokens {{ default = "{side.token}" }} }}',)
            stack.enter_context(running(side.cluster))
        yield pair
    for server in ours.cluster.servers:
        assert "Traceback" not in server.log()


async def call_as_peer(encoded_token: str, path: str, secret: str) -> Status:
    token = json.loads(base64.b64decode(encoded_token))
    connection = await dial(token["ServerAddresses"][0], token["ServerName"], token["CA"])
    with pytest.raises(GrpcError) as caught:
        await connection.call(path, b"", timeout=30, token=secret)
    return caught.value.status


def test_peering_with_consul_shares_services_until_its_deletion(pair: Pair) -> None:
    west, east = pair
    directions = ((west, east), (east, west))
    token = establish(west, east)
    for exporter, importer in directions:
        for name in ("api", "db", "private"):
            exporter.register(name, node=exporter.name, Tags=["v1"])
        exporter.export(importer.name, "api", "db")
    for exporter, importer in directions:
        for name in ("api", "db"):
            importer.wait_for_health(exporter.name, name, {exporter.name: "passing"})
        assert not importer.read_health(exporter.name, "private")
        assert [each["Node"]["Node"] for each in importer.http("GET", "health/service/api")] == [importer.name]
        targets = [str(each.rdata.target) for each in importer.agent.dns(f"v1.api.service.{exporter.name}.peer.consul", "SRV").rr]
        assert targets == [f"{exporter.name}.node.{exporter.name}.peer.consul."]
        assert importer.agent.dns(f"private.service.{exporter.name}.peer.consul").header.rcode == RCODE.NXDOMAIN
    again = east.agent.status_of("POST", east.with_token("peering/establish"), {"PeerName": "west", "PeeringToken": token})
    assert again[0] == 403, again

    for path in (XDS_PATH, dataplane.LOGIN, dataplane.FEATURES):
        assert asyncio.run(call_as_peer(token, path, west.token)) == Status.PERMISSION_DENIED

    # The changes happen while the importer elects a leader.
    for exporter, importer in directions:
        importer.cluster.leader().kill()
        exporter.register("api", node=exporter.name, status="critical")
        exporter.export(importer.name, "api")
        importer.wait_for_health(exporter.name, "api", {exporter.name: "critical"}, RECONNECTION_SECONDS)
        importer.wait_for_health(exporter.name, "db", {})
    for exporter, importer in directions:
        exporter.register("api", node=exporter.name)
        importer.wait_for_health(exporter.name, "api", {exporter.name: "passing"})

    for deleting, other in directions:
        deleting.http("DELETE", f"peering/{other.name}")
        other.wait_for_state(deleting.name, "TERMINATED")
        for exporter, importer in directions:
            importer.wait_for_health(exporter.name, "api", {})
        other.http("DELETE", f"peering/{deleting.name}")
        until(lambda: not any(side.http("GET", "peerings") for side in pair), "both sides to remove the peering")
        if deleting is west:
            establish(west, east)
            for exporter, importer in directions:
                importer.wait_for_health(exporter.name, "api", {exporter.name: "passing"})
