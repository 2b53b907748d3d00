"""Views that are built from the updates of the publisher."""

import asyncio
import random
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from discovery.model.records import CheckServiceNode, HealthCheck
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.subscriptions import sources, topics
from discovery.server.subscriptions.publisher import Subscription
from discovery.server.subscriptions.topics import Format
from tests.framework.plugins.tiers import split_cases
from tests.framework.server_rig import TIMEOUT, Node, start_cluster
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.server.subscriptions.helpers import write_randomly

FORMAT = Format(lambda instance, is_removed: msgspec.json.encode((instance, is_removed)), lambda _index, parts, _: list(parts))


class View:
    """Instances by their exact names, as Consul's clients store them."""

    def __init__(self) -> None:
        self.instances: dict[tuple[str, str], Any] = {}
        self.snapshots = 0

    async def catch_up(self, subscription: Subscription, server: Node, request: r.ServiceSpecificRequest) -> None:
        direct = await server.call(methods.HEALTH_SERVICE_NODES, request)
        while (before := subscription.index) < direct.index:
            async with asyncio.timeout(TIMEOUT):
                update, messages = await subscription.receive(FORMAT)
            assert update.index > before
            if update.is_snapshot:
                self.instances.clear()
                self.snapshots += 1
            for instance, is_removed in map(msgspec.json.decode, messages):
                key = (instance["Node"]["Node"], instance["Service"]["ID"])
                if is_removed:
                    del self.instances[key]
                else:
                    self.instances[key] = instance
        assert subscription.index == direct.index
        assert self.instances == {(row.node.node, row.service.id): as_json(row) for row in direct.nodes}


def as_json(instance: CheckServiceNode) -> Any:
    return msgspec.json.decode(msgspec.json.encode(instance))


@pytest.mark.parametrize("seed", split_cases(short=range(2), long=range(2, 4)))
async def test_view_equals_a_direct_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(sources, "INSTANCES_PER_STEP", 1 if seed % 2 else 1000)
    monkeypatch.setattr(topics, "HISTORY_CHANGES", 4)
    rng = random.Random(seed)
    async with start_cluster(tmp_path, 1, connect_ca={}) as cluster, AsyncExitStack() as stack:
        server = await cluster.wait_for_reconciliation()
        subscribe = server.server.publisher.subscribe
        requests = [
            r.ServiceSpecificRequest(service_name=name, connect=mesh) for name in ("web", "WEB") for mesh in (False, True)
        ]
        subscribers = [(View(), await stack.enter_async_context(subscribe(each)), each) for each in requests]
        resuming, index = View(), 0
        for _ in range(200):
            await asyncio.gather(*(write_randomly(server, rng) for _ in range(rng.choice([1, 1, 4]))))
            for view, subscription, request in subscribers[: 4 if rng.random() < 0.1 else 2]:
                await view.catch_up(subscription, server, request)
            async with subscribe(msgspec.structs.replace(requests[0], min_query_index=index)) as subscription:
                await resuming.catch_up(subscription, server, requests[0])
                index = subscription.index
        assert subscribers[0][0].snapshots == 1
        assert subscribers[2][0].snapshots > 1, "a slow subscriber gets snapshots"
        assert resuming.snapshots < 20


@in_virtual_time
async def test_old_changes_leave_the_history_of_an_idle_topic(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = await cluster.wait_for_reconciliation()
        request = r.ServiceSpecificRequest(service_name="web")
        subscribe = server.server.publisher.subscribe
        async with subscribe(request) as quick, subscribe(request) as slow:
            quick_view, slow_view, history = View(), View(), quick._topic.history
            await slow_view.catch_up(slow, server, request)
            await quick_view.catch_up(quick, server, request)
            for node in ("first", "second"):
                await server.register(node, "web")
                await quick_view.catch_up(quick, server, request)
                await asyncio.sleep(40)
            assert len(history) == 1
            await slow_view.catch_up(slow, server, request)
            assert (quick_view.snapshots, slow_view.snapshots) == (1, 2)
            await asyncio.sleep(40)
            assert not history


async def test_change_is_read_and_encoded_once(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = await cluster.wait_for_reconciliation()
        await asyncio.gather(*(server.register(f"node{number}", "web") for number in range(50)))
        encode, reads = mock.Mock(wraps=FORMAT.encode_instance), server.server.store.catalog_reads
        form = Format(encode, FORMAT.encode_messages)
        async with AsyncExitStack() as stack:
            request = r.ServiceSpecificRequest(service_name="web")
            subscriptions = [await stack.enter_async_context(server.server.publisher.subscribe(request)) for _ in range(5)]
            await asyncio.gather(*(each.receive(form) for each in subscriptions))
            assert encode.call_count == 50
            with mock.patch.object(reads, "build_instance", wraps=reads.build_instance) as build:
                await server.register("node7", check=HealthCheck(check_id="disk"))
                await asyncio.gather(*(each.receive(form) for each in subscriptions))
            assert (build.call_count, encode.call_count) == (1, 51)
        assert not server.server.publisher._topics
        assert server.server.publisher._monitor is None
