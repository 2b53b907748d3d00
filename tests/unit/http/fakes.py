"""Fakes of the objects that the HTTP server uses. They record the calls and return what a test has set."""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import msgspec

from discovery.base.errors import DiscoveryError, NotFound, RemoteError
from discovery.model.agent import AgentService, CheckRun, MemberInfo, Permit, UserEvent, permit_all
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import Coordinate, HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, LeaderContact, WatchedReply
from discovery.model.rpc.requests import IndexedDirEntries, QueryMeta
from discovery.telemetry import Metrics

META: dict[str, Any] = {"index": 7, "known_leader": True, "consistency_level": "leader"}


class FakeWatch:
    def __init__(self) -> None:
        self._fired = False
        self.callbacks: list[Callable[[], object]] = []

    @property
    def fired(self) -> bool:
        return self._fired

    @fired.setter
    def fired(self, fired: bool) -> None:
        self._fired = fired
        callbacks, self.callbacks = self.callbacks, []
        for callback in callbacks:
            callback()

    def on_fire(self, callback: Callable[[], object]) -> None:
        self.callbacks.append(callback)
        if self._fired:
            self.fired = True

    def cancel(self) -> None:
        self.callbacks.clear()


class FakeDelegate:
    """`replies` maps each RPC method to a reply, an exception, or a function of the request.

    Without a reply to `Internal.ServiceSummaries`, it behaves like Consul's servers, which do not have this method.
    """

    def __init__(self) -> None:
        self.replies: dict[str, Any] = {
            methods.KVS_APPLY: True,
            methods.KVS_GET: IndexedDirEntries(**META),
            methods.STATUS_LEADER: "127.0.0.1:8300",
            methods.STATUS_PEERS: ["127.0.0.1:8300"],
            methods.INTERNAL_SERVICE_SUMMARIES: RemoteError("rpc: can't find method Internal.ServiceSummaries"),
        }
        self.calls: list[tuple[str, Any]] = []
        self.has_lease = True
        self.contact: LeaderContact | None = LeaderContact(True, 0)
        self.confirmed = True
        self.confirmations = 0
        self.on_confirm: Callable[[], None] = lambda: None
        self.watch = FakeWatch()
        self.archive = b"archive"
        self.restored: bytes | None = None

    async def call(self, method: str, request: Any) -> Any:
        self.calls.append((method, request))
        reply = self.replies[method]
        if callable(reply):
            reply = reply(request)
        if asyncio.iscoroutine(reply):
            reply = await reply
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def call_watched(self, method: str, request: Any) -> WatchedReply[Any]:
        return WatchedReply(await self.call(method, request), self.watch)

    def read_now(self, method: str, request: Any, *, watched: bool) -> None:
        """Have no reply at once."""

    def holds_lease(self) -> bool:
        return self.has_lease

    def leader_contact(self) -> LeaderContact | None:
        return self.contact

    async def confirm_consistency(self) -> bool:
        self.confirmations += 1
        await asyncio.sleep(0.01)
        self.on_confirm()
        return self.confirmed

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        await sink.start(QueryMeta(**META))
        await sink.write(self.archive)

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        self.restored = b"".join([chunk async for chunk in archive])

    @property
    def last_request(self) -> Any:
        return self.calls[-1][1]


class FakeServices:
    def __init__(self) -> None:
        self.by_id: dict[str, AgentService] = {}
        self.check_by_id: dict[str, HealthCheck] = {}
        self.calls: list[tuple[Any, ...]] = []
        self.error: DiscoveryError | None = None
        self.change = asyncio.Event()

    def _record_call(self, *call: Any) -> None:
        if self.error is not None:
            raise self.error
        self.calls.append(call)

    def services(self) -> Mapping[str, AgentService]:
        return self.by_id

    def service(self, service_id: str) -> AgentService | None:
        return self.by_id.get(service_id)

    def checks(self) -> Mapping[str, HealthCheck]:
        return self.check_by_id

    def add_service(self, spec: ServiceSpec, *, replace_existing_checks: bool = False, permit: Permit = permit_all) -> list[str]:
        permit([NodeService(id=spec.id, service=spec.name)], [])
        self._record_call("add_service", spec, replace_existing_checks)
        return []

    def list_sidecars(self, service_id: str) -> list[NodeService]:
        return []

    def remove_service(self, service_id: str) -> None:
        self._record_call("remove_service", service_id)

    def add_check(self, spec: CheckSpec, *, permit: Permit = permit_all) -> list[str]:
        permit([], [spec])
        self._record_call("add_check", spec)
        return []

    def remove_check(self, check_id: str) -> None:
        self._record_call("remove_check", check_id)

    def update_ttl(self, check_id: str, status: str, output: str, *, may_write: object = None, token: str = "") -> bool:
        self._record_call("update_ttl", check_id, status, output)
        return True

    async def wait_for_results(self) -> None:
        pass

    def set_service_maintenance(self, service_id: str, enable: bool, reason: str, switched_by: str = "") -> None:
        if service_id not in self.by_id:
            raise NotFound(f'No service registered with ID "{service_id}"')
        self._record_call("set_service_maintenance", service_id, enable, reason)

    def set_node_maintenance(self, enable: bool, reason: str, switched_by: str = "") -> None:
        self._record_call("set_node_maintenance", enable, reason)

    async def run_check(self, check_id: str) -> CheckRun:
        self._record_call("run_check", check_id)
        return CheckRun(check_id=check_id, status="critical", output="out", published="passing")

    def drain_service(self, service_id: str, wait: float, reason: str, switched_by: str = "") -> None:
        self._record_call("drain_service", service_id, wait, reason)

    async def wait_until_stored(self, *, service_id: str = "", check_id: str = "") -> None:
        pass

    async def wait_for_service_change(self, service_id: str) -> None:
        await self.change.wait()
        self.change.clear()


MEMBER = MemberInfo(
    name="node1", addr="127.0.0.1", port=8301, tags={"role": "consul"}, status=1,
    protocol_min=1, protocol_max=5, protocol_cur=2, delegate_min=2, delegate_max=5, delegate_cur=4,
)  # fmt: skip


class FakeAgent:
    node_name = "node1"
    node_id = "11111111-2222-3333-4444-555555555555"
    datacenter = "dc1"
    advertise_address = "127.0.0.1"
    server = True
    dev = False

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.user_events: list[UserEvent] = []
        self.arrival = asyncio.Event()
        self.lines = ["one", "two"]

    def self_config(self) -> Mapping[str, object]:
        return {"Datacenter": "dc1", "NodeName": "node1"}

    def debug_config(self) -> Mapping[str, object]:
        return {"SessionTTLMin": "0s"}

    def node_meta(self) -> Mapping[str, str]:
        return {"consul-network-segment": ""}

    def coordinate(self) -> Coordinate:
        return Coordinate(vec=[0.0] * 8, error=1.5, height=1e-5)

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        return {"agent": {"checks": "0"}}

    def members(self, *, wan: bool) -> Sequence[MemberInfo] | None:
        return None if wan else [MEMBER]

    def local_member(self) -> MemberInfo:
        return MEMBER

    def has_living_agent(self, node: str) -> bool:
        return False

    async def join(self, address: str, *, wan: bool) -> None:
        self.calls.append(("join", address, wan))

    async def leave(self) -> None:
        self.calls.append(("leave",))

    async def force_leave(self, node: str, *, prune: bool, wan: bool, token: str) -> None:
        self.calls.append(("force_leave", node, prune, wan))

    async def set_token(self, slot: str, secret: str) -> None:
        self.calls.append(("set_token", slot, secret))

    async def wait_for_sync(self) -> None:
        """Return at once, because there is no catalog."""

    async def wait_for_first_sync(self) -> None:
        """Return at once."""

    async def reload(self) -> list[str]:
        self.calls.append(("reload",))
        return []

    async def fire_event(self, event: UserEvent, *, datacenter: str, token: str) -> UserEvent:
        fired = msgspec.structs.replace(event, id=f"00000000-0000-0000-0000-00000000000{len(self.user_events) + 1}")
        self.user_events.append(fired)
        self.arrival.set()
        return fired

    def events(self) -> Sequence[UserEvent]:
        return self.user_events

    async def wait_for_event(self) -> None:
        self.arrival.clear()
        await self.arrival.wait()

    async def stream_logs(self, level: str, *, as_json: bool) -> AsyncIterator[str]:
        self.calls.append(("stream_logs", level, as_json))
        for line in self.lines:
            yield line


class FakeMetrics(Metrics):
    def as_json(self, sees_service: Callable[[str], bool] | None = None) -> dict[str, object]:
        return {"Gauges": []}

    def as_prometheus(self, sees_service: Callable[[str], bool] | None = None) -> bytes:
        return b"# HELP x\n"
