"""Periods of the health of a service: what they cover, how they are combined, and who may read them."""

import random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.acl.identity import EVERYONE, Identity
from discovery.base.errors import InvalidRequest
from discovery.features.history.reading import health
from discovery.features.history.records import CATALOG, CHECKS, SECOND, CatalogRow, CheckRow
from discovery.features.history.schema import HEALTH
from discovery.syntax.timestamp import Timestamp

from .rig import ALL_NODES, WEB, Rig, check, identify


def registration(second: int, node: str = "n1", action: str = "created", service: str = "web") -> CatalogRow:
    return CatalogRow(
        time=second * SECOND, state_index=1, action=action, kind="service", node=node, service=service, service_id=f"{service}-1"
    )


def transition(second: int, status: str, node: str = "n1", service: str = "web") -> CheckRow:
    return replace(check(second * SECOND, node, service), status=status)


async def read(rig: Rig, identity: Identity = EVERYONE, until: int = 1000, **fields: Any) -> set[tuple[Any, ...]]:
    """Return node, instance, state, start, end and count of the periods from second 100 on. The end 0 stands for none."""
    reply = await rig.read(HEALTH, identity, service="web", since=100 * SECOND, until=until * SECOND, **fields)

    def to_second(text: str) -> int:
        return Timestamp.parse(text) // 10**9 if text else 0

    return {
        (row["Node"], row["ServiceID"], row["State"], to_second(row["StartTime"]), to_second(row["EndTime"]), row["Count"])
        for row in msgspec.json.decode(reply.rows)
    }


async def test_periods_include_nodes_maintenance_and_deregistrations() -> None:
    rig = Rig()
    await rig.add(CATALOG, registration(1), registration(2, "n2"), registration(3, "n3", service="db"))
    await rig.add(CATALOG, registration(150, action="modified"), registration(500, action="deleted"), registration(600))
    await rig.add(CATALOG, registration(700, "n2", "deleted"))
    maintenance = replace(transition(400, "critical", "n2", ""), check_id="_node_maintenance")
    await rig.add(
        CHECKS,
        *(transition(10, "critical"), transition(20, "warning"), transition(200, "passing")),
        *(
            transition(300, "critical", service=""),
            transition(301, "critical", "n3", ""),
            transition(302, "critical", "n1", "db"),
        ),
        *(maintenance, replace(maintenance, time=450 * SECOND, action="deleted", status=""), transition(2000, "critical")),
    )
    second = {("n2", "web-1", "registered", 2, 700, 1), ("n2", "", "maintenance", 400, 450, 1)}
    assert await read(rig, node="N2", service_id="WEB-1") == second
    assert await read(rig) == second | {
        ("n1", "web-1", "registered", 1, 0, 1),
        ("n1", "web-1", "deregistered", 500, 600, 1),
        ("n1", "web-1", "warning", 20, 200, 1),
        ("n1", "", "critical", 300, 0, 1),
    }


async def test_periods_of_a_node_need_a_readable_instance() -> None:
    rig = Rig()
    await rig.add(CATALOG, registration(1), registration(2, "n2", service="WEB"), registration(3, "n3"))
    await rig.add(CHECKS, *(transition(200, "critical", node, "") for node in ("n1", "n2", "n3")))
    assert await read(rig, identify(ALL_NODES)) == await read(rig, identify(WEB)) == set()
    assert {period[0] for period in await read(rig, identify(ALL_NODES, WEB, 'node "n3" { policy = "deny" }'))} == {"n1"}


@pytest.mark.parametrize("max_rows", [10_000, 60])
async def test_combined_periods_cover_every_outage(monkeypatch: pytest.MonkeyPatch, max_rows: int) -> None:
    monkeypatch.setattr(health, "MAX_ROWS", max_rows)
    rig = Rig()
    seconds = [*sorted(random.Random(1).sample(range(100, 50_000), 2000)), 90_000, 90_001]
    await rig.add(CATALOG, registration(1))
    await rig.add(CHECKS, *(transition(second, "passing" if place % 2 else "critical") for place, second in enumerate(seconds)))
    periods = [period[3:] for period in await read(rig, until=100_000) if period[2] == "critical"]
    assert len(periods) <= min(max_rows, 360)
    assert (90_000, 90_001, 1) in periods
    assert sum(count for _, _, count in periods) == len(seconds) // 2
    for start, end in zip(seconds[::2], seconds[1::2], strict=True):
        assert any(first <= start and end <= last for first, last, _ in periods)


async def test_too_many_periods_are_refused_instead_of_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "MAX_ROWS", 1)
    rig = Rig()
    await rig.add(CATALOG, registration(1), registration(2, "n2"))
    with pytest.raises(InvalidRequest, match="Select a shorter period"):
        await read(rig)


async def test_search_needs_a_service_and_has_a_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig()
    await rig.add(CATALOG, registration(1))
    with pytest.raises(InvalidRequest, match="name of a service"):
        await rig.read(HEALTH)
    monkeypatch.setattr(health, "MAX_SECONDS", -1)
    monkeypatch.setattr(health, "_STEPS_PER_CHECK", 1)
    with pytest.raises(InvalidRequest, match="cannot be read within"):
        await read(rig)
    await rig.add(CATALOG, registration(2, "n2"))


@pytest.mark.parametrize(
    ("fields", "end", "state"),
    [
        ({}, 210, "starting"),
        ({}, 300, "critical"),
        ({"state_index": 2}, 210, "critical"),
        ({"output": "refused"}, 210, "critical"),
        ({"action": "modified"}, 210, "critical"),
        ({"check_id": "_service_maintenance:web-1"}, 210, "maintenance"),
    ],
)
async def test_only_a_short_wait_for_the_first_result_is_a_start(fields: dict[str, Any], end: int, state: str) -> None:
    rig = Rig()
    first = replace(transition(200, "critical"), **{"action": "created", "state_index": 1, "output": ""} | fields)
    await rig.add(CATALOG, registration(200))
    await rig.add(CHECKS, first, replace(first, time=end * SECOND, action="modified", status="passing", state_index=3))
    assert await read(rig) == {("n1", "web-1", "registered", 200, 0, 1), ("n1", "web-1", state, 200, end, 1)}
