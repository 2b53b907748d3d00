"""The synchronization with a real store, in virtual time, while both sides fail."""

import asyncio
import random
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from discovery.base.errors import LowMemory, RequestFailed
from discovery.config.options import KubernetesSync
from discovery.features.kubernetes_sync.mirror import Mirror
from discovery.features.kubernetes_sync.objects import EndpointSlice, Service
from discovery.features.kubernetes_sync.synchronizer import READ_SECONDS, Synchronizer
from discovery.model import commands as c
from discovery.model.records import NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.delegate import Delegate
from discovery.state.containers.chunks import join_chunks
from discovery.state.growth import find_watermark
from discovery.state.store import StateStore
from discovery.telemetry import Metrics
from tests.framework.features.kubernetes.manifests import KINDS, FakeApi, Kubernetes, endpoint, endpoints, node, service
from tests.framework.schema import SCHEMA
from tests.framework.virtual.event_loop import in_virtual_time

SETTLED_SECONDS = 50
"""Time in which a silent watch is noticed, and the catalog is read."""


class Catalog:
    """Delegate with a store. With `failure_rate`, a call fails before or after it takes effect."""

    def __init__(self, seed: int = 0) -> None:
        self.store, self.rng = StateStore(SCHEMA), random.Random(seed)
        self.failure_rate = 0.0
        self.memory_percent = 0
        self.may_write = True
        self.transactions = 0
        self.tasks: list[asyncio.Future[Any]] = []

    async def call(self, method: object, request: Any) -> object:
        await self._travel()
        reply: object
        if method is methods.CATALOG_NODE_SERVICE_LIST:
            reply = r.IndexedNodeServiceList(node_services=self.store.catalog_reads.node_service_list(request.node).value)
        elif method is methods.INTERNAL_SERVICE_SUMMARIES:
            reply = r.IndexedServiceSummaries(services=join_chunks(self.store.catalog_reads.service_summaries().value))
        elif not self.may_write:
            raise RequestFailed("Permission denied")
        elif self.memory_percent >= (mark := find_watermark(self.store, c.Txn(request))):
            raise LowMemory(self.memory_percent, mark)
        else:
            self.transactions += 1
            reply = self.store.apply([c.Txn(request, "")])[0]
        await self._travel()
        return reply

    async def _travel(self) -> None:
        await asyncio.sleep(self.rng.uniform(0, 0.02))
        if self.rng.random() < self.failure_rate:
            raise RequestFailed("leadership lost")

    def start(self, api: FakeApi, **settings: Any) -> asyncio.Future[Any]:
        mirror, metrics = Mirror(api.connect, with_nodes=True), Metrics(node="a", of_features=SCHEMA.metrics)
        synchronizer = Synchronizer(
            mirror, cast(Delegate, self), KubernetesSync(**settings), "dc1", AsyncMock(return_value=""), metrics
        )

        async def run() -> None:
            await asyncio.gather(mirror.run(), synchronizer.run())

        self.tasks.append(asyncio.create_task(run()))
        return self.tasks[-1]

    def register(self, node_name: str, name: str, service_id: str = "") -> None:
        instance = NodeService(id=service_id or name, service=name, address="192.168.9.9")
        request = r.RegisterRequest(node=node_name, address="192.168.9.9", service=instance, skip_node_update=True)
        self.store.apply([c.Register(request, "")])

    def deregister(self, service_id: str = "") -> None:
        self.store.apply([c.Deregister(r.DeregisterRequest(node="k8s-sync", service_id=service_id))])

    def read(self, node_name: str = "k8s-sync") -> set[str]:
        # A task that has ended shows its exception here.
        assert not [task.result() for task in self.tasks if task.done()]
        instances = self.store.catalog_reads.node_service_list(node_name).value.services or ()
        return {f"{each.service} {each.address}" for each in instances}

    def stop(self, task: asyncio.Future[Any]) -> None:
        self.tasks.remove(task)
        task.cancel()


async def start_with_one_pod() -> tuple[Kubernetes, FakeApi, Catalog]:
    cluster, catalog = Kubernetes(), Catalog()
    cluster.apply(service("web"), endpoints("web", ["10.1.0.1"]))
    catalog.start(api := FakeApi(cluster))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.1"}
    return cluster, api, catalog


@in_virtual_time
async def test_entries_stay_while_one_list_is_forbidden(caplog: pytest.LogCaptureFixture) -> None:
    cluster, api, catalog = await start_with_one_pod()
    api.forbidden = {EndpointSlice}
    catalog.start(api)
    cluster.apply(endpoints("web", ["10.1.0.2"]))
    await asyncio.sleep(100)
    assert (catalog.read(), catalog.transactions) == ({"web-shop 10.1.0.1"}, 1)
    assert caplog.text.count("cannot follow Kubernetes") == 2, "once for each agent"
    api.forbidden = set()
    await asyncio.sleep(6)
    assert catalog.read() == {"web-shop 10.1.0.2"}


@in_virtual_time
async def test_deletion_before_a_compaction_is_noticed_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    cluster, _, catalog = await start_with_one_pod()
    cluster.delete(service("web"))
    cluster.compact()
    await asyncio.sleep(2)
    assert (catalog.read(), caplog.text) == (set(), "")


@pytest.mark.parametrize("percent", [80, 90])
@in_virtual_time
async def test_dead_pod_is_removed_while_memory_is_low(percent: int, caplog: pytest.LogCaptureFixture) -> None:
    cluster, _, catalog = await start_with_one_pod()
    catalog.memory_percent = percent
    cluster.apply(endpoints("web", ["10.1.0.2"]))
    await asyncio.sleep(2)
    assert catalog.read() == set()
    assert "not enough memory" in str(vars(caplog.records[0]))
    catalog.memory_percent = 0
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read() == {"web-shop 10.1.0.2"}


@in_virtual_time
async def test_silent_watch_is_replaced() -> None:
    cluster, api, catalog = await start_with_one_pod()
    api.silence()
    cluster.apply(endpoints("web", []))
    await asyncio.sleep(41)
    assert catalog.read() == set()


@in_virtual_time
async def test_agent_with_an_old_copy_does_not_undo_a_change() -> None:
    cluster, api, catalog = await start_with_one_pod()
    api.forbidden = {Service}
    await asyncio.sleep(1)
    catalog.start(FakeApi(cluster))
    cluster.apply(endpoints("web", ["10.1.0.2"]))
    await asyncio.sleep(3 * READ_SECONDS)
    assert (catalog.read(), catalog.transactions) == ({"web-shop 10.1.0.2"}, 2)


@in_virtual_time
async def test_second_cluster_needs_its_own_node(caplog: pytest.LogCaptureFixture) -> None:
    _, _, catalog = await start_with_one_pod()
    other = Kubernetes("second")
    other.apply(service("web"), endpoints("web", ["10.2.0.1"]), service("db"), endpoints("db", ["10.2.0.2"]))
    catalog.start(FakeApi(other))
    catalog.start(FakeApi(other), node_name="second")
    await asyncio.sleep(SETTLED_SECONDS)
    assert (catalog.read(), catalog.read("second")) == ({"web-shop 10.1.0.1"}, {"db-shop 10.2.0.2"})
    assert "was not registered for this Kubernetes cluster" in str(vars(caplog.records[0])) + str(vars(caplog.records[1]))


@pytest.mark.parametrize("cause", ["new identity", "registration without metadata"])
@in_virtual_time
async def test_node_stays_in_use_when_its_mark_no_longer_matches(cause: str) -> None:
    cluster, api, catalog = await start_with_one_pod()
    if cause == "new identity":
        # The API server creates this Service again after `kubectl delete services --all`.
        cluster.apply(*Kubernetes("again").objects.values())
    else:
        catalog.store.apply([c.Register(r.RegisterRequest(node="k8s-sync", address="127.0.0.1"), "")])
    await asyncio.sleep(SETTLED_SECONDS)
    catalog.stop(catalog.tasks[0])
    catalog.start(api)
    cluster.apply(endpoints("web", ["10.1.0.2"]))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.2"}


@pytest.mark.parametrize("taker", ["agent", "new node", "other cluster"])
@in_virtual_time
async def test_node_that_something_else_has_taken_is_left_alone(taker: str) -> None:
    cluster, _, catalog = await start_with_one_pod()
    if taker == "new node":
        catalog.deregister()
    node_id = "11111111-2222-3333-4444-555555555555" if taker == "agent" else ""
    meta = {"external-k8s-cluster": "second"} if taker == "other cluster" else None
    catalog.store.apply([c.Register(r.RegisterRequest(node="k8s-sync", id=node_id, address="10.9.0.1", node_meta=meta), "")])
    cluster.apply(endpoints("web", ["10.1.0.2"]))
    await asyncio.sleep(SETTLED_SECONDS)
    assert "web-shop 10.1.0.2" not in catalog.read()


@in_virtual_time
async def test_refused_service_does_not_get_the_name_by_waiting() -> None:
    cluster, _, catalog = await start_with_one_pod()
    catalog.register("machine", "DB")
    cluster.apply(claim := service("db", {"service-name": "db"}), endpoints("db", ["10.1.0.2"]))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.1"}
    catalog.store.apply([c.Deregister(r.DeregisterRequest(node="machine"))])
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read() == {"web-shop 10.1.0.1"}
    cluster.delete(claim)
    await asyncio.sleep(2)
    cluster.apply(claim)
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.1", "db 10.1.0.2"}


@in_virtual_time
async def test_name_that_was_just_given_up_is_free() -> None:
    cluster, _, catalog = await start_with_one_pod()
    catalog.register("machine", "db")
    await asyncio.sleep(READ_SECONDS)
    catalog.store.apply([c.Deregister(r.DeregisterRequest(node="machine"))])
    cluster.apply(service("db", {"service-name": "db"}), endpoints("db", ["10.1.0.2"]))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.1", "db 10.1.0.2"}


@pytest.mark.parametrize(("annotations", "has_suffix"), [({"service-name": "db"}, True), ({}, False)])
@in_virtual_time
async def test_chosen_name_yields_to_a_machine_that_returns(annotations: dict[str, str], has_suffix: bool) -> None:
    cluster, catalog = Kubernetes(), Catalog()
    cluster.apply(service("db", annotations), endpoints("db", ["10.1.0.2"]))
    catalog.start(FakeApi(cluster), add_namespace_suffix=has_suffix)
    await asyncio.sleep(2)
    assert catalog.read() == {"db 10.1.0.2"}
    catalog.register("machine", "db")
    await asyncio.sleep(READ_SECONDS)
    assert catalog.read() == set()


@in_virtual_time
async def test_name_with_the_namespace_stays_beside_a_later_machine() -> None:
    _, _, catalog = await start_with_one_pod()
    catalog.register("machine", "web-shop")
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read() == {"web-shop 10.1.0.1"}


@in_virtual_time
async def test_namespace_gets_its_name_back_after_a_new_installation() -> None:
    cluster, _, catalog = await start_with_one_pod()
    cluster.apply(service("web", {"service-name": "web-shop"}, namespace="a"), endpoints("web", ["10.9.0.1"], namespace="a"))
    await asyncio.sleep(2)
    cluster.delete(service("web"))
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read() == set()
    cluster.apply(service("web"))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.1"}


@in_virtual_time
async def test_namespace_keeps_its_name_while_it_has_no_ready_pod() -> None:
    cluster, _, catalog = await start_with_one_pod()
    cluster.apply(service("web", {"service-name": "web-shop"}))
    cluster.apply(service("web", {"service-name": "web-shop"}, namespace="a"), endpoints("web", ["10.9.0.1"], namespace="a"))
    cluster.apply(endpoints("web", []))
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read() == set()


@pytest.mark.parametrize("is_owner_deleted", [False, True])
@pytest.mark.parametrize("rival", [service("web", {"service-name": "web-a"}, namespace="a"), service("web", namespace="a")])
@in_virtual_time
async def test_namespace_keeps_its_name_without_pods_across_a_restart(rival: Any, is_owner_deleted: bool) -> None:
    cluster, catalog = Kubernetes(), Catalog()
    cluster.apply(service("web", {"service-name": "other"}, namespace="a"))
    cluster.apply(owner := service("web", {"service-name": "web-a"}), endpoints("web", ["10.1.0.1"]))
    agent = catalog.start(FakeApi(cluster))
    await asyncio.sleep(2)
    cluster.apply(rival, endpoints("web", ["10.9.0.1"], namespace="a"), endpoints("web", []))
    if is_owner_deleted:
        await asyncio.sleep(2)
        cluster.delete(owner)
    await asyncio.sleep(2)
    catalog.stop(agent)
    catalog.start(FakeApi(cluster))
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read() == set()
    cluster.apply(owner, endpoints("web", ["10.1.0.2"]))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-a 10.1.0.2"}

    cluster.delete(owner)
    cluster.delete(rival)
    await asyncio.sleep(2)
    cluster.apply(rival)
    await asyncio.sleep(2)
    assert catalog.read() == {"web-a 10.9.0.1"}
    assert "rejected" not in str(catalog.store.catalog_reads.node_service_list("k8s-sync").value.node)


@in_virtual_time
async def test_renamed_node_gets_the_names_once_it_may_be_written() -> None:
    _, api, catalog = await start_with_one_pod()
    catalog.stop(catalog.tasks[0])
    catalog.may_write = False
    catalog.start(api, node_name="renamed")
    await asyncio.sleep(10)
    catalog.deregister()
    catalog.may_write = True
    await asyncio.sleep(SETTLED_SECONDS)
    assert catalog.read("renamed") == {"web-shop 10.1.0.1"}


@pytest.mark.parametrize("service_id", ["", "web.shop.10.1.0.1-8080"], ids=["node", "instance"])
@in_virtual_time
async def test_deregistration_by_hand_is_undone(service_id: str) -> None:
    _, _, catalog = await start_with_one_pod()
    catalog.deregister(service_id)
    assert catalog.read() == set()
    await asyncio.sleep(READ_SECONDS)
    assert catalog.read() == {"web-shop 10.1.0.1"}


@in_virtual_time
async def test_instances_of_others_on_the_node_stay_and_block_nothing() -> None:
    cluster, _, catalog = await start_with_one_pod()
    catalog.register("k8s-sync", "by-hand", "web.shop.10.1.0.2-8080")
    cluster.apply(endpoints("web", ["10.1.0.2", "10.1.0.3"]))
    await asyncio.sleep(SETTLED_SECONDS)
    assert (catalog.read(), catalog.transactions) == ({"by-hand 192.168.9.9", "web-shop 10.1.0.3"}, 3)


@in_virtual_time
async def test_name_of_another_instance_on_the_node_is_not_used() -> None:
    cluster, _, catalog = await start_with_one_pod()
    catalog.register("k8s-sync", "db")
    await asyncio.sleep(READ_SECONDS)
    cluster.apply(service("db", {"service-name": "db"}), endpoints("db", ["10.1.0.2"]))
    await asyncio.sleep(2)
    assert catalog.read() == {"web-shop 10.1.0.1", "db 192.168.9.9"}


@in_virtual_time
async def test_node_port_follows_the_address_of_its_node() -> None:
    cluster, _, catalog = await start_with_one_pod()
    cluster.apply(service("web", type="NodePort", ports=[{"name": "http", "port": 80, "nodePort": 30080}]))
    for address in ("192.168.0.1", "192.168.0.2"):
        cluster.apply(node("node1", InternalIP=address))
        await asyncio.sleep(2)
        assert catalog.read() == {f"web-shop {address}"}


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))])
@in_virtual_time
async def test_two_agents_converge_after_generated_faults(seed: int) -> None:
    rng, cluster, catalog = random.Random(seed), Kubernetes(), Catalog(seed)
    apis = [FakeApi(cluster), FakeApi(cluster)]
    names: dict[str, str] = {}
    pods: dict[str, list[str]] = {}
    cluster.apply(service("steady"), endpoints("steady", ["10.1.1.1"]))
    catalog.register("machine", "db")
    agents = [catalog.start(api) for api in apis]
    await asyncio.sleep(2)
    catalog.failure_rate, was_removed, snapshot = 0.1, False, list(catalog.store.capture().chunks())
    for _ in range(80):
        name, number = rng.choice("abc"), rng.randrange(2)
        match rng.choice(["service"] * 3 + ["pods"] * 6 + ["delete", "compact", "silence", "access", "restart", "catalog"]):
            case "service":
                names[name] = rng.choice([name, f"{name}2", "db", "consul"])
                cluster.apply(service(name, {"service-name": names[name]}))
            case "pods":
                pods[name] = [f"10.1.0.{host}" for host in range(1, 5) if rng.random() < 0.5]
                cluster.apply(endpoints(name, [*pods[name], endpoint("10.1.0.9", ready=False)]))
            case "delete":
                names.pop(name, None)
                cluster.delete(service(name))
            case "compact":
                cluster.compact()
            case "silence":
                apis[number].silence()
            case "access":
                apis[number].forbidden ^= {rng.choice(list(KINDS.values()))}
            case "restart":
                catalog.stop(agents[number])
                agents[number] = catalog.start(apis[number])
            case _ if rng.random() < 0.7:
                catalog.store.restore(snapshot)
            case _:
                catalog.deregister()
                was_removed = True
        await asyncio.sleep(rng.choice([0.01, 0.3, 3]))
        assert was_removed or "steady-shop 10.1.1.1" in catalog.read()
        assert not [each for each in catalog.read() if each.startswith(("db ", "consul ", "a 10.1.0.9"))]
    catalog.failure_rate = 0
    for api in apis:
        api.forbidden = set()
    await asyncio.sleep(SETTLED_SECONDS)
    expected = {f"{used} {pod}" for name, used in names.items() if used not in ("db", "consul") for pod in pods.get(name, ())}
    assert (catalog.read(), catalog.read("machine")) == ({"steady-shop 10.1.1.1", *expected}, {"db 192.168.9.9"})
    before = catalog.transactions
    catalog.start(FakeApi(cluster))
    await asyncio.sleep(READ_SECONDS + 1)
    assert catalog.transactions == before
