"""What `doctor` says about peerings, given the responses of an agent. `tests/features/peering/test_silence.py` has real ones."""

from types import SimpleNamespace
from typing import Any, Final, cast

import pytest

from discovery.api_client.client import StatusError
from discovery.api_client.members import Member
from discovery.features.diagnostics.doctor import peerings
from discovery.features.diagnostics.doctor.findings import SUBJECTS
from discovery.model.mesh.peers import NEW_TOKEN_ADVICE

DIALER: Final = {"Name": "west", "State": "ACTIVE", "PeerID": "id", "StreamStatus": {"ExportedServices": ["api", "db"]}}
ACCEPTOR: Final = DIALER | {"PeerID": ""}
SILENT: Final = {"State": "FAILING", "LastContact": "2030-01-31T08:00:00.5Z"}
OPEN: Final = {"grpc_tls_port": "8503"}


@pytest.fixture(autouse=True)
def firewall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peerings, "try_connections", lambda addresses: ["refused" * (port != 8503) for _, port in addresses])


def examine(peering: object, tags: tuple[dict[str, str], ...] = (OPEN,), **responses: object) -> list[str]:
    """Return the problems as `level: text action`. `responses` has further bodies by the last part of their path."""

    def get(path: str, _params: object) -> object:
        if (body := {"peerings": [peering], **responses}.get(path.rpartition("/")[2])) is None:
            raise StatusError(404, b"not found")
        return SimpleNamespace(json=lambda: body)

    servers = [Member(f"s{number}", "192.0.2.1", 8301, each) for number, each in enumerate(tags, 1)]
    target = SimpleNamespace(client=SimpleNamespace(get=get), list_servers=lambda: servers)
    findings = [each for each in peerings.check_peerings(cast(Any, target)) if each.level != "ok"]
    return [f"{each.level}: {each.text.replace(SUBJECTS, each.subject)} {each.action}" for each in findings]


@pytest.mark.parametrize(
    ("peering", "level", "parts"),
    [
        (DIALER | SILENT | {"Error": "no response"}, "error", ["since 2030-01-31T08:00:00Z", "no response", "ports.grpc_tls"]),
        (ACCEPTOR | SILENT, "error", ["The peer opens the connection"]),
        (DIALER | SILENT | {"Error": f"refused. {NEW_TOKEN_ADVICE}"}, "error", ["generate-token"]),
        (DIALER | {"State": "TERMINATED"}, "warning", ["has deleted", "generate-token"]),
        (DIALER | {"State": "PENDING"}, "warning", ["no contact with the peer west yet", "generate-token"]),
        (ACCEPTOR | {"State": "PENDING"}, "warning", ["has not used its token"]),
        (DIALER | {"Error": "instances are left out"}, "warning", ["instances are left out", "export fewer"]),
    ],
)
def test_broken_peering_gets_its_next_step(peering: object, level: str, parts: list[str]) -> None:
    (problem,) = examine(peering)
    assert problem.startswith(level)
    assert [part for part in parts if part not in problem] == []


def test_only_an_acceptor_needs_its_grpc_ports() -> None:
    assert examine(DIALER, ({},)) == examine(ACCEPTOR) == []
    assert examine(ACCEPTOR, ({},))[0].startswith("error")
    closed, unreachable = examine(ACCEPTOR, (OPEN, {}, {"grpc_tls_port": "1"}))
    assert "no gRPC TLS port: s2." in closed
    assert "cannot reach the gRPC port of s3 at 192.0.2.1:1" in unreachable


def test_export_to_an_unknown_peer_is_named() -> None:
    entry = {"Services": [{"Name": "api", "Consumers": [{"Peer": "west"}, {"Peer": "wset"}, {"Partition": "default"}]}]}
    (problem,) = examine(DIALER, default=entry)
    assert "do not exist: wset." in problem


def test_exported_service_of_the_mesh_needs_a_gateway() -> None:
    services: list[object] = [{"Name": "db"}, {"Name": "proxy", "Kind": "connect-proxy", "ProxyFor": ["API", "web"]}]
    (problem,) = examine(DIALER, services=services)
    assert "no mesh gateway is visible: api." in problem
    assert examine(DIALER, services=[*services, {"Name": "gateway", "Kind": "mesh-gateway"}]) == []
