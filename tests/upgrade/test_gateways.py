"""An API gateway without a port, whose `Register` command the previous release would refuse."""

from pathlib import Path

import pytest

from tests.cluster.agents import Cluster, running, until

from .releases import Release


@pytest.mark.long
def test_previous_release_applies_an_api_gateway_without_a_port(tmp_path: Path, previous: Release) -> None:
    with running(Cluster(tmp_path, 1)) as cluster:
        [server] = cluster.servers
        service, check = {"Service": "edge", "Kind": "api-gateway"}, {"Name": "up", "ServiceID": "edge"}
        server.http("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Service": service, "Check": check})
        # Without a last snapshot, the previous release must apply the log.
        server.kill()
        previous.start(server)
        [instance] = until(lambda: server.http("GET", "/v1/health/service/edge"), "the gateway")
        assert [each["Name"] for each in instance["Checks"]] == ["up"]
