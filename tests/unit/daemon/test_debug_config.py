"""The `DebugConfig` of `agent/self`."""

from discovery.daemon.debug_config import build_debug_config
from tests.unit.config.helpers import load_options


def test_options_have_the_names_and_formats_of_consul() -> None:
    text = 'ports { grpc = 8502 } dns_config { service_ttl { web = "90s" } } acl { tokens { default = "secret-token" } }'
    shown = build_debug_config(load_options(text), "id")
    expected = {
        "GRPCPort": 8502, "GRPCTLSPort": -1, "GRPCAddrs": ["tcp://127.0.0.1:8502"], "HTTPSAddrs": [], "ConnectEnabled": True,
        "DNSServiceTTL": {"web": "1m30s"}, "GossipLANProbeTimeout": "500ms", "AutopilotMaxTrailingLogs": 250, "NodeID": "id",
        "Version": "1.16.4", "ConsulRaftElectionTimeout": "5s",
    }  # fmt: skip
    assert {name: shown[name] for name in expected} == expected
    assert shown["TLS"]["InternalRPC"]["TLSMinVersion"] == "TLSv1_2"
    assert shown["ACLTokens"]["ACLDefaultToken"] == "hidden"
    assert "secret-token" not in str(shown)
