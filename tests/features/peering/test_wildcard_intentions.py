"""An intention for `*` restricts the callers of a peer that the default would allow."""

from pathlib import Path

import pytest

from discovery.features.mesh.ca.identity import service_uri
from tests.framework.waiting import until

from .clusters import run_peered

pytestmark = pytest.mark.usefixtures("both_back_ends")


def test_local_wildcard_denies_the_callers_of_a_peer_without_their_own_intention(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        west.export("east", "api")
        domain = east.http("GET", "connect/ca/roots")["TrustDomain"]

        def is_allowed(name: str) -> bool:
            body = {"Target": "api", "ClientCertURI": service_uri(domain, "east", name)}
            return west.http("POST", "agent/connect/authorize", body)["Authorized"]

        def expect(sources: list[dict], allowed: list[str]) -> None:
            west.http("PUT", "config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
            until(lambda: [name for name in ("web", "shop") if is_allowed(name)] == allowed, f"access for {allowed}")

        deny_all = {"Name": "*", "Action": "deny"}
        # This also waits until the caller's trust domain is known as that of the peer.
        expect([{"Name": "web", "Peer": "east", "Action": "deny"}], ["shop"])
        expect([{"Name": "web", "Action": "deny"}], ["web", "shop"])
        expect([deny_all, {"Name": "web", "Action": "allow"}], [])
        expect([deny_all, {"Name": "web", "Peer": "east", "Action": "allow"}], ["web"])
        expect([deny_all, {"Name": "*", "Peer": "east", "Action": "allow"}], ["web", "shop"])
