"""Lifetime of liveness reports."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.model.records import Node
from discovery.model.rpc.requests import LivenessReport
from discovery.server.leader.liveness import LivenessReports
from tests.unit.local.helpers import simulate


@pytest.mark.parametrize("extra_seconds", [0.0, 1.0, 6.8])
def test_report_outlasts_the_pause_and_expires_before_gossip_declares_a_failure(extra_seconds: float) -> None:
    node = Node(node="a", id="1", address="10.0.0.1")
    store: Any = SimpleNamespace(catalog=SimpleNamespace(find_node=lambda _: node, find_check=lambda *_: None))

    async def scenario() -> None:
        reports = LivenessReports(store, lambda _: None, lambda _: False, lambda: extra_seconds)
        reply = reports._accept(store, LivenessReport(node="a", node_id="1"))
        assert reply.pause_seconds == extra_seconds / 2
        await asyncio.sleep(2 * reply.pause_seconds + 2.9)
        assert reports.find(node, has_failed=False) is not None
        await asyncio.sleep(0.2)
        assert reports.find(node, has_failed=False) is None

    simulate(scenario())
