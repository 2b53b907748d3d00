"""Differences between the local state and the catalog, and the resulting updates."""

from collections.abc import Collection

import msgspec
import pytest

from discovery.local.diff import CatalogView, NodeIdentity, normalize_check, normalize_service, plan_sync
from discovery.local.entries import CheckEntry, ServiceEntry
from discovery.model.records import CheckDefinition, HealthCheck, Node, NodeService, ServiceAddress, Weights
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import IDENTITY

NODE = Node(IDENTITY.id, IDENTITY.name, "127.0.0.1", "dc1", IDENTITY.tagged_addresses, IDENTITY.meta, 5, 6)
WEB = normalize_service(NodeService(id="web", service="web", port=80, tags=["a"]))
CHECK = normalize_check(HealthCheck(node="node1", check_id="c", name="c", status="passing", output="fine", service_id="web"))


def plan(
    services: list[NodeService],
    checks: list[HealthCheck],
    remote_services: dict[str, NodeService | None],
    remote_checks: dict[str, HealthCheck | None],
    *,
    node: Node | None = NODE,
    deferred: Collection[str] = (),
) -> dict[str, object]:
    found = plan_sync(
        IDENTITY,
        {service.id: ServiceEntry(service, "", "remote") for service in services},
        {check.check_id: CheckEntry(check, None, "", "remote") for check in checks},
        CatalogView(node, remote_services, remote_checks),
        deferred,
    )
    return {key: value for key, value in msgspec.structs.asdict(found).items() if value}


@pytest.mark.parametrize(
    ("services", "remote", "expected"),
    [
        ([WEB], {"web": WEB}, {}),
        ([WEB], {}, {"register_services": ["web"]}),
        ([WEB], {"web": None}, {"register_services": ["web"]}),
        ([WEB], {"web": msgspec.structs.replace(WEB, port=81)}, {"register_services": ["web"]}),
        ([WEB], {"web": msgspec.structs.replace(WEB, tags=["b"])}, {"register_services": ["web"]}),
        ([WEB], {"web": msgspec.structs.replace(WEB, weights=Weights(2, 1))}, {"register_services": ["web"]}),
        ([], {"web": WEB}, {"deregister_services": ["web"]}),
        ([], {"web": None}, {"deregister_services": ["web"]}),
        ([], {"consul": NodeService(id="consul", service="consul")}, {}),
    ],
)
def test_service_differences_are_planned(
    services: list[NodeService], remote: dict[str, NodeService | None], expected: dict[str, object]
) -> None:
    assert plan(services, [], remote, {}) == expected


@pytest.mark.parametrize(
    ("checks", "remote", "deferred", "expected"),
    [
        ([CHECK], {"c": CHECK}, set(), {}),
        ([CHECK], {}, set(), {"register_checks": ["c"]}),
        ([CHECK], {"c": None}, {"c"}, {"register_checks": ["c"]}),
        ([CHECK], {"c": msgspec.structs.replace(CHECK, status="critical")}, set(), {"register_checks": ["c"]}),
        ([CHECK], {"c": msgspec.structs.replace(CHECK, output="old")}, set(), {"register_checks": ["c"]}),
        ([CHECK], {"c": msgspec.structs.replace(CHECK, output="old")}, {"c"}, {}),
        ([CHECK], {"c": msgspec.structs.replace(CHECK, output="old", name="x")}, {"c"}, {"register_checks": ["c"]}),
        ([], {"c": CHECK}, set(), {"deregister_checks": ["c"]}),
        ([], {"serfHealth": HealthCheck(check_id="serfHealth")}, set(), {}),
    ],
)
def test_check_differences_are_planned(
    checks: list[HealthCheck], remote: dict[str, HealthCheck | None], deferred: set[str], expected: dict[str, object]
) -> None:
    assert plan([WEB], checks, {"web": WEB}, remote, deferred=deferred) == expected


def test_checks_of_deregistered_service_need_no_update() -> None:
    assert plan([], [], {"web": WEB}, {"c": CHECK}) == {"deregister_services": ["web"]}


@pytest.mark.parametrize(
    ("node", "differs"),
    [
        (NODE, False),
        (msgspec.structs.replace(NODE, address="10.9.9.9"), False),
        (None, True),
        (msgspec.structs.replace(NODE, id="other"), True),
        (msgspec.structs.replace(NODE, tagged_addresses=None), True),
        (msgspec.structs.replace(NODE, meta={"consul-network-segment": "", "k": "v"}), True),
    ],
)
def test_node_differences_are_planned(node: Node | None, differs: bool) -> None:
    assert plan([], [], {}, {}, node=node) == ({"register_node": True} if differs else {})


def test_empty_node_fields_match_missing_ones() -> None:
    bare = NodeIdentity("n", "i", "a", "dc1", {}, {})
    assert not plan_sync(bare, {}, {}, CatalogView(Node("i", "n", "a", "dc1")))


def test_normalized_records_are_equal_despite_missing_values() -> None:
    bare = NodeService(id="w", service="w", tags=[], weights=None, meta={}, tagged_addresses={}, create_index=3, modify_index=4)
    assert normalize_service(bare) == normalize_service(NodeService(id="w", service="w", weights=Weights(1, 1)))
    tagged = msgspec.structs.replace(bare, tagged_addresses={"lan": ServiceAddress("10.0.0.1", 1)})
    assert normalize_service(bare) != normalize_service(tagged)
    stored = HealthCheck(check_id="c", service_tags=None, definition=CheckDefinition(interval=Duration(1)), modify_index=9)
    assert normalize_check(stored) == normalize_check(HealthCheck(check_id="c", service_tags=[]))


def test_check_is_not_sent_again_to_servers_that_drop_its_interval() -> None:
    check = msgspec.structs.replace(CHECK, interval="10s", timeout="2s")
    assert plan([WEB], [check], {"web": WEB}, {"c": CHECK}) == {}
