"""The gossip tags of an agent fit into 512 bytes at its start and later."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

import discovery
from discovery.config.options import Etcd, InternalRpcTls, Options, Ports, Tls
from discovery.daemon.errors import StartFailed
from discovery.daemon.gossip.tag_limit import fit_tags, list_allowed_problems, reserve_later_tags
from discovery.daemon.monitors.client_problems import PROBLEMS
from discovery.daemon.settings import gossip_tags
from discovery.features.callers.record import TAG, digest
from discovery.features.etcd.validation import _derive
from discovery.gossip.serf_messages import encode_tags
from discovery.model.server_members import GROUPED_CAPABILITIES, PROBLEMS_TAG, parse_capabilities
from discovery.replication.address_proofs import sign
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import FakeMember
from tests.unit.daemon.helpers import NODE_ID, options


def create_largest(role: str, datacenter_length: int, *, callers: bool = False) -> Options:
    """Return options with every setting that adds a tag."""
    base = options(
        datacenter="d" * datacenter_length,
        server=role != "client",
        bootstrap_expect=1 if role == "voter" else 0,
        read_replica=role == "replica",
        advertise_reconnect_timeout=86_399.999999 if role == "client" else 0,
        enable_external_checks=True,
        ports=Ports(server=65531, serf_wan=65532, grpc=65533, grpc_tls=65534),
        tls=Tls(internal_rpc=InternalRpcTls(cert_file="cert.pem")),
    )
    etcd = Etcd(enabled=True, cluster_name="c", has_restored_folder=True, require_member_add=True)
    return replace(base, derived=_derive(etcd, base.derived), callers=replace(base.callers, enabled=callers))


def fit(chosen: Options) -> dict[str, str]:
    return fit_tags(gossip_tags(SCHEMA, chosen, NODE_ID), reserve_later_tags(SCHEMA, chosen))


@pytest.mark.parametrize("role", ["voter", "replica", "client"])
@pytest.mark.parametrize(("longest", "callers"), [(64, False), (48, True)])
def test_largest_tags_fit_and_announce_all_capabilities(role: str, longest: int, callers: bool) -> None:
    if role == "client":
        later = {"member_of": "0" * 32, PROBLEMS_TAG: " ".join(PROBLEMS)}
    else:
        later = {"cluster": "0" * 16, "proof": sign("id", "address"), "ranges": "1"}
    if callers:
        later[TAG] = digest("secret")[: None if role == "client" else 2]
    for length in range(1, longest + 1):
        chosen = create_largest(role, length, callers=callers)
        tags = fit(chosen)
        allowed = list_allowed_problems(SCHEMA, chosen, NODE_ID)
        assert allowed or (role != "client" and length > 32)
        tags |= {PROBLEMS_TAG: " ".join(allowed)} if allowed else {}
        # An agent never has both of these tags.
        encode_tags(tags | later | {"synced": str(2**64 - 1)})
        encode_tags(tags | later | {"restart": "1"})
        encode_tags(fit_tags(gossip_tags(SCHEMA, chosen, NODE_ID, wan=True), {}))
        announced = parse_capabilities(FakeMember(name="n", address="a", tags=tags))
        # A released group never changes, so it still has a capability that has been removed.
        assert announced - {*GROUPED_CAPABILITIES, "rows"} == SCHEMA.capabilities.keys()


def test_tags_that_cannot_fit_are_refused_at_the_start() -> None:
    with pytest.raises(StartFailed, match=r"expected at most 512: shorten datacenter by \d+ characters"):
        fit(create_largest("voter", 200))


def test_tags_that_are_set_later_are_known() -> None:
    root = Path(discovery.__file__).parent
    call = re.compile(r"(?:lan|wan)\.(?:set_tag|update_tags|set_cluster)\b|\.set_own_tag\(")
    found = [path.relative_to(root).as_posix() for path in sorted(root.rglob("*.py")) for _ in call.findall(path.read_text())]
    assert found == [
        "daemon/agent.py",
        "daemon/agent.py",
        "daemon/agent.py",
        "daemon/agent.py",
        "daemon/gossip/agent_gossip.py",
        "daemon/server_mode.py",
        "features/callers/agent.py",
        "features/ranges/routing/server.py",
    ], "add a new tag to `reserve_later_tags`, and to the test of the largest tags"
