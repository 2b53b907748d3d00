"""The copy of Kubernetes with an API server that throttles requests and loses connections."""

import asyncio
import json
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from aiohttp import test_utils, web

from discovery.base.errors import RequestFailed
from discovery.features.kubernetes_sync.api import connect
from discovery.features.kubernetes_sync.mirror import Interrupted, Mirror
from discovery.features.kubernetes_sync.objects import Service
from tests.framework.features.kubernetes.kubeconfig import write_kubeconfig
from tests.framework.features.kubernetes.manifests import FakeApi, Kubernetes, service
from tests.framework.virtual.event_loop import in_virtual_time
from tests.framework.waiting import wait_until


@asynccontextmanager
async def serve(directory: Path, handler) -> AsyncIterator[str]:
    """Yield a kubeconfig for a server with this handler."""
    app = web.Application()
    app.router.add_get("/{path:.*}", handler)
    async with test_utils.TestServer(app) as server:
        yield write_kubeconfig(directory, 0, {"token": "t"}, {"server": f"http://127.0.0.1:{server.port}"})


@asynccontextmanager
async def follow(connect_to_api) -> AsyncIterator[Mirror]:
    mirror = Mirror(connect_to_api, with_nodes=False)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(mirror.run())
        await mirror.refresh()
        yield mirror
        task.cancel()


async def test_throttled_page_is_repeated_by_itself(tmp_path: Path) -> None:
    rng, served = random.Random(0), []

    async def list_page(request: web.Request) -> web.Response:
        if rng.random() < 0.3:
            return web.Response(status=rng.choice([429, 503]), headers={"Retry-After": "0"})
        served.append(page := int(request.query.get("continue", 0)))
        metadata = {"resourceVersion": "7", "continue": str(page + 1) if page < 50 else ""}
        return web.json_response({"metadata": metadata, "items": [service(f"s{page}")]})

    async with serve(tmp_path, list_page) as kubeconfig, connect(kubeconfig) as api:
        objects, _ = await api.list_all(Service)
    assert (len(objects), served) == (51, list(range(51)))


@pytest.mark.parametrize(("status", "requests"), [(429, 11), (403, 1)])
async def test_repetitions_have_a_limit(tmp_path: Path, status: int, requests: int) -> None:
    received = []

    async def refuse(request: web.Request) -> web.Response:
        received.append(request)
        return web.Response(status=status, headers={"Retry-After": "0"})

    async with serve(tmp_path, refuse) as kubeconfig, connect(kubeconfig) as api:
        with pytest.raises(RequestFailed, match=f"status {status}"):
            await api.list_all(Service)
    assert len(received) == requests


async def test_watch_resumes_after_a_lost_connection_but_not_after_an_error(tmp_path: Path) -> None:
    received: list[str] = []

    async def respond(request: web.Request) -> web.StreamResponse:
        is_service = request.path.endswith("/services")
        if is_service:
            received.append(request.query.get("resourceVersion", "list"))
        if "watch" not in request.query:
            return web.json_response({"metadata": {"resourceVersion": "7"}, "items": []})
        if is_service and received[-1] == "8":
            return web.json_response({"message": "Too large resource version"}, status=504)
        await (response := web.StreamResponse()).prepare(request)
        if is_service and len(received) == 2:
            added = service("web")
            added["metadata"]["resourceVersion"] = "8"
            await response.write(json.dumps({"type": "ADDED", "object": added}).encode() + b"\n")
            await wait_until(lambda: mirror.services, "the event")
            request.transport.abort()
        await asyncio.Event().wait()
        return response

    async with serve(tmp_path, respond) as kubeconfig, follow(partial(connect, kubeconfig)) as mirror:
        await wait_until(lambda: len(received) >= 4, "four requests")
    assert received[:4] == ["list", "7", "8", "list"]


class UnsteadyApi(FakeApi):
    """API whose watches lose their connection after five seconds, or hang before they begin."""

    def __init__(self) -> None:
        super().__init__(Kubernetes())
        self.lists = Counter()
        self.is_unreachable = False

    async def list_all(self, kind):
        self.lists[kind] += 1
        return await super().list_all(kind)

    async def watch(self, *args) -> None:
        if self.is_unreachable:
            await asyncio.Event().wait()
        try:
            await asyncio.wait_for(super().watch(*args), 5)
        except TimeoutError:
            raise Interrupted("connection reset") from None


@in_virtual_time
async def test_lost_connections_neither_cause_nor_delay_lists() -> None:
    api = UnsteadyApi()
    async with follow(api.connect) as mirror:
        for number in range(13):
            api.cluster.apply(service(f"s{number}"))
            await asyncio.sleep(50)
            assert len(mirror.services) == number + 2
        assert api.lists[Service] == 2
        await mirror.refresh()
        assert api.lists[Service] == 3


@in_virtual_time
async def test_outage_lasts_until_the_resumed_watches_have_begun() -> None:
    api = UnsteadyApi()
    async with follow(api.connect) as mirror:
        await asyncio.sleep(2)
        api.is_unreachable = True
        await asyncio.sleep(100)
        assert mirror.outage.seconds > 90
        api.is_unreachable = False
        await asyncio.sleep(50)
        assert mirror.outage.seconds < 5
