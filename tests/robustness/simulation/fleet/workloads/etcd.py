"""Clients of etcd's API. They use keys, leases and watches beside all steps. `invariants/etcd_model.py` checks the answers."""

import asyncio
import contextlib
import math
import random
from dataclasses import dataclass, field
from typing import Any, Final
from unittest import mock

from discovery.features.etcd.api import messages as m
from discovery.wire.grpc import GrpcError, Status
from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part
from tests.robustness.simulation.fleet.grpc_channel import Channel
from tests.robustness.simulation.fleet.invariants.etcd_model import (
    COMPARED_FIELDS,
    DELETE,
    SORTED_FIELDS,
    Call,
    Delivery,
    Model,
    Restore,
)

_KEYS: Final = (b"a", b"a/1", b"a/2", b"a/3", b"a0", b"b/1", b"b/2", b"\xff")
_ALL: Final[dict[str, Any]] = {"key": b"\0", "range_end": b"\0"}
_RANGES: Final = (
    _ALL,
    {"key": b"a/", "range_end": b"a0"},
    {"key": b"a", "range_end": b"a/3"},
    {"key": b"b/1", "range_end": b"\0"},
)
_CALL_SECONDS: Final = 8.0
_BUSY_SECONDS: Final = 6.0
"""Time after each step in which the clients work at full speed. Long waits would otherwise take most of their calls."""


@dataclass(frozen=True)
class _Moment:
    """Start or end of a backup. All are equal, because the model allows each state between them."""

    number: int = field(compare=False)


class Etcd(Part):
    situations = (
        "etcd: write",
        "etcd: transaction",
        "etcd: write that took effect without a response",
        "etcd: linearizable read",
        "etcd: serializable read",
        "etcd: read of an old revision",
        "etcd: read of a compacted revision",
        "etcd: answer during a fault",
        "etcd: event",
        "etcd: watcher resumed after a broken connection",
        "etcd: watcher ended by a compaction",
        "etcd: lease renewed by a new leader",
        "etcd: lease expired",
        "etcd: keys deleted with their lease",
    )

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._rng = random.Random(fleet.create_id())
        self._settings = {"enabled": True, "auto_compaction_retention": "0", "lease_checkpoint_interval": "2s"}
        self._settings["enable_lease_checkpoint"] = self._rng.random() < 0.5
        self._model = Model(self.count)
        self._channels: dict[Machine, Channel] = {}
        self._leases: list[int] = []
        self._moments: list[int] = []
        self._seen = 1
        """Highest revision that any client has got."""
        self._written: dict[Machine, int] = {}
        """Revision of the last write that each server has acknowledged."""
        self._waiting_calls = self._settlements = 0
        self._stepped_at = 0.0
        self._certificates = mock.patch("discovery.transport.grpc.connection.has_credential", return_value=True)
        """Stand-in for the client certificates that default deny requires. The channels have no TLS."""

    def before_start(self, machine: Machine) -> None:
        machine.config["etcd"] = self._settings if machine.is_server else {}
        machine.write_config()

    def prepare(self) -> None:
        self._certificates.start()
        watchers = (self._record(), self._watch(), self._watch())
        for work in (*watchers, self._use_keys(), self._hold_leases(), self._hold_leases(), self._remove_dead_servers()):
            self.fleet.spawn(work)

    def close(self) -> None:
        self._certificates.stop()
        for channel in self._channels.values():
            channel.close()

    def after_step(self) -> None:
        self._stepped_at = self.fleet.now()
        # The next step may be a fault that hits this call.
        self.fleet.spawn(self._use_key())

    async def _pause(self, *choices: float) -> None:
        await asyncio.sleep(self._rng.choice(choices))
        for _ in range(20):
            if self.fleet.now() > self._stepped_at + _BUSY_SECONDS:
                await asyncio.sleep(0.25)

    async def _remove_dead_servers(self) -> None:
        """Remove the servers that will not return, as operators must: autopilot keeps them while etcd's API is on."""
        fleet, known = self.fleet, set[str]()
        while True:
            present = {server.config["node_id"] for server in fleet.servers}
            known |= present
            if known != present and fleet.has_had_outage:
                machine = self._pick_server()
                response = await machine.send("GET", "/v1/operator/raft/configuration", timeout=2)
                for server in response.json()["Servers"] if response.status == 200 else ():
                    if server["ID"] not in {each.config["node_id"] for each in fleet.servers}:
                        await machine.send("DELETE", f"/v1/operator/raft/peer?id={server['ID']}", timeout=2)
            elif not fleet.has_had_outage:
                known = present
            await asyncio.sleep(2)

    # --- Calls -------------------------------------------------------------------------------------------------------

    def _pick_server(self) -> Machine:
        """Return any server that has a process. The wrong answers would come from those that are cut off or paused."""
        servers = self.fleet.servers
        return self._rng.choice([each for each in servers if not self.fleet.has_fault(each, "stopped")] or servers)

    def _find_channel(self, server: Machine) -> Channel:
        return self._channels.setdefault(server, Channel(server.address))

    async def _call(self, method: str, request: Any, lease: int = 0, server: Machine | None = None) -> Call:
        fleet, server = self.fleet, server or self._pick_server()
        call = Call(server.name, method, request, lease, self._seen, fleet.tick(), fleet.now())
        if call.is_serializable:
            call.floor = self._written.get(server, 1)
        self._model.calls.append(call)
        self._waiting_calls += 1
        try:
            async with asyncio.timeout(_CALL_SECONDS), self._find_channel(server).open(method, request) as stream:
                call.response = await stream.receive()
        except OSError:
            return call
        except GrpcError as error:
            if error.status == Status.UNAVAILABLE or (error.status == Status.RESOURCE_EXHAUSTED and fleet.is_disturbed):
                return call
            call.refusal = f"{error.status.name}: {error}"
        finally:
            self._waiting_calls -= 1
        call.returned, call.returned_at = fleet.tick(), fleet.now()
        if call.response:
            self._seen = max(self._seen, call.revision)
            if method in ("Put", "DeleteRange"):
                self._written[server] = max(self._written.get(server, 1), call.revision)
            self.count("etcd: answer during a fault", bool(fleet.faults))
        return call

    # --- Keys --------------------------------------------------------------------------------------------------------

    async def _use_keys(self) -> None:
        """Start calls without waiting for earlier ones, so that a bad server does not stop the clients."""
        while True:
            await self._pause(0, 0, 0.001, 0.01, 0.1, 0.5, 1)
            self.fleet.spawn(self._use_key())

    async def _use_key(self) -> None:
        rng, lease = self._rng, self._rng.choice([0, 0, *self._leases[-3:]])
        match rng.choices(["Put", "DeleteRange", "Txn", "Range", "Watch", "Compact"], [6, 1.5, 6, 6, 1.5, 0.8])[0]:
            case "Put":
                request = self._create_put(rng.choice(_KEYS), lease)
                if rng.random() < 0.15:
                    request.value, request.ignore_value = b"", True
                elif rng.random() < 0.15:
                    request.lease, request.ignore_lease = 0, True
                await self._call("Put", request, request.lease)
                await self._call("Range", m.RangeRequest(key=request.key, serializable=rng.random() < 0.2))
            case "DeleteRange":
                await self._call("DeleteRange", m.DeleteRangeRequest(**self._pick_range(0.3), prev_kv=rng.random() < 0.5))
            case "Txn":
                await self._call("Txn", self._create_txn(rng.sample(_KEYS, 4), lease), lease)
            case "Range":
                request = self._create_range()
                request.serializable, request.revision = rng.random() < 0.3, rng.choice([0, self._pick_revision()])
                await self._call("Range", request)
            case "Watch":
                # The server may still be delivering this write to its other watchers.
                server, key = self._pick_server(), rng.choice(_KEYS)
                if (put := await self._call("Put", self._create_put(key, 0), server=server)).response:
                    await self._follow(m.WatchCreateRequest(key=key, start_revision=put.revision), server)
            case _:
                # The record must not lose a revision.
                revision = rng.choice([min(self._pick_revision(), self._model.revision), self._model.find_last_deletion()])
                await self._call("Compact", m.CompactionRequest(revision=revision))
                await self._call("Range", m.RangeRequest(**_ALL, revision=max(1, revision - rng.randrange(2))))
                await self._follow(m.WatchCreateRequest(**_ALL, start_revision=revision))

    def _pick_range(self, chance_of_several: float) -> dict[str, Any]:
        return self._rng.choice(_RANGES) if self._rng.random() < chance_of_several else {"key": self._rng.choice(_KEYS)}

    def _pick_revision(self) -> int:
        return max(1, self._seen - self._rng.choice([-1, 0, 1, 2, 3, 5, 8, 20]))

    def _create_put(self, key: bytes, lease: int) -> Any:
        return m.PutRequest(key=key, value=b"%d" % self.fleet.tick(), lease=lease, prev_kv=self._rng.random() < 0.5)

    def _create_range(self) -> Any:
        rng = self._rng
        options: dict[str, Any] = {"limit": rng.randint(1, 4), "sort_target": rng.randrange(len(SORTED_FIELDS))}
        options["sort_order"] = rng.randint(1, 2)
        options = {name: value for name, value in options.items() if rng.random() < 0.4}
        rare = {f"{end}_{kind}_revision": self._pick_revision() for end in ("min", "max") for kind in ("mod", "create")}
        options |= {
            name: value for name, value in (rare | {"keys_only": True, "count_only": True}).items() if rng.random() < 0.12
        }
        return m.RangeRequest(**self._pick_range(0.75), **options)

    def _create_txn(self, keys: list[bytes], lease: int) -> Any:
        """Return a transaction that writes each of `keys` at most once. Its conditions have values that the keys had lately."""
        rng = self._rng
        txn: Any = m.TxnRequest()
        for _ in range(rng.choice([0, 1, 1, 1, 2])):
            compared, target = self._pick_range(0.2), rng.randrange(len(COMPARED_FIELDS))
            pair = self._model.states[self._model.revision].get(compared["key"], m.KeyValue())
            value = {COMPARED_FIELDS[target]: getattr(pair, COMPARED_FIELDS[target])}
            txn.compare.add(**compared, **value, target=target, result=rng.choice([0, 0, 0, 1, 2, 3]))
        for branch in (txn.success, txn.failure):
            for key in keys[: rng.randint(0, len(keys))]:
                match rng.choice(["put", "put", "put", "delete", "range", "range", "txn"]):
                    case "put":
                        branch.add(request_put=self._create_put(key, rng.choice([0, lease])))
                    case "delete":
                        branch.add(request_delete_range=m.DeleteRangeRequest(key=key, prev_kv=rng.random() < 0.5))
                    case "range":
                        branch.add(request_range=self._create_range())
                    case _:
                        branch.add(request_txn=self._create_txn([key], lease))
        return txn

    # --- Leases ------------------------------------------------------------------------------------------------------

    async def _hold_leases(self) -> None:
        rng = self._rng
        while True:
            await self._pause(0.5, 2)
            lease, ttl = self.fleet.tick(), rng.choice([2, 3, 5])
            last = await self._call("LeaseGrant", m.LeaseGrantRequest(ID=lease, TTL=ttl), lease)
            if not last.response:
                continue
            self._leases.append(lease)
            # Other clients rarely replace this key, so it shows the moment at which the lease ends.
            await self._call("Put", self._create_put(b"a/lease%d" % (len(self._leases) % 4), lease), lease)
            for _ in range(rng.choice([0, 2, 4, 8])):
                await asyncio.sleep(ttl * rng.choice([0.3, 0.3, 0.6, 0.95]))
                renewal = await self._call("LeaseKeepAlive", m.LeaseKeepAliveRequest(ID=lease), lease)
                if renewal.response and not renewal.response.TTL:
                    break
                if renewal.response:
                    is_new = renewal.response.header.raft_term > last.response.header.raft_term
                    self.count("etcd: lease renewed by a new leader", is_new)
                    last = renewal
            if rng.random() < 0.3:
                await self._call("LeaseRevoke", m.LeaseRevokeRequest(ID=lease), lease)
                await self._call("LeaseKeepAlive", m.LeaseKeepAliveRequest(ID=lease), lease)
            self.fleet.spawn(self._await_expiry(lease, ttl))
            await asyncio.sleep(ttl)

    async def _await_expiry(self, lease: int, ttl: int) -> None:
        """Check that a lease without renewals ends while one leader accepts writes.

        After a fault, a late keep-alive, a restore or a failed write of the leader may start its time again. So it then gets
        three times as long.
        """
        rounds: list[tuple[object, int | None]] = []
        while True:
            server = self._pick_server()
            write = await self._call("DeleteRange", m.DeleteRangeRequest(key=b"absent"), server=server)
            await asyncio.sleep(0.3)
            call = await self._call("LeaseTimeToLive", m.LeaseTimeToLiveRequest(ID=lease, keys=True), lease, server)
            if call.response and call.response.TTL < 0:
                self.count("etcd: lease expired", bool(rounds))
                return
            if write.response and call.response and write.response.header.raft_term == call.response.header.raft_term:
                # A restore starts the time again like a new term. It shows in the revision before operators know of it.
                term = call.response.header.raft_term, call.revision // 10_000
                calm_period = None if self.fleet.has_had_outage else self._settlements
                assert calm_period is None or (term, calm_period) not in rounds, f"the lease has not expired in time: {call}"
                assert [each for each, _ in rounds].count(term) < 3, f"the lease does not expire: {call}"
                rounds.append((term, calm_period))
            await asyncio.sleep(ttl + 1)

    # --- Watches -----------------------------------------------------------------------------------------------------

    async def _record(self) -> None:
        """Give the model all events, and all keys after each restore."""
        while True:
            request = m.WatchCreateRequest(**_ALL, start_revision=self._model.revision + 1, prev_kv=True)
            if base := await self._follow(request, is_recorded=True):
                call = await self._call("Range", m.RangeRequest(**_ALL, revision=base))
                if call.response:
                    self._model.add_base(base, call.response.kvs)
            await asyncio.sleep(0.1)

    async def _watch(self) -> None:
        rng = self._rng
        while True:
            request = m.WatchCreateRequest(**self._pick_range(0.7), prev_kv=rng.random() < 0.5)
            request.filters.extend(rng.choice([[], [], [0], [DELETE]]))
            request.start_revision = rng.choice([0, self._pick_revision(), self._pick_revision()])
            for _ in range(4):
                request.start_revision = await self._follow(request) or request.start_revision
                await self._pause(0.1, 0.1, 1, 4)

    async def _follow(self, request: Any, server: Machine | None = None, *, is_recorded: bool = False) -> int:
        """Watch on one server for a while, and advance `start_revision`. Return `compact_revision` if it ends so, or 0."""
        server, creation = server or self._pick_server(), m.WatchRequest(create_request=request)
        try:
            async with (
                asyncio.timeout(self._rng.choice([2, 5, 10])),
                self._find_channel(server).open("Watch", creation) as stream,
            ):
                created = await stream.receive()
                assert created.created, f"{server} answers {request} with {created}"
                request.start_revision = request.start_revision or created.header.revision + 1
                while True:
                    response = None
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(1.5):
                            response = await stream.receive()
                    if response is None:
                        # The response shows whether events are missing, even if no later one follows.
                        stream.send(m.WatchRequest(progress_request=m.WatchProgressRequest()))
                    elif self._take(server, creation.create_request, request, response, is_recorded=is_recorded):
                        return int(response.compact_revision)
        except (OSError, GrpcError) as error:
            if isinstance(error, GrpcError) and error.status != Status.UNAVAILABLE:
                raise
            self.count("etcd: watcher resumed after a broken connection", not isinstance(error, TimeoutError))
            return 0

    def _take(self, server: Machine, original: Any, request: Any, response: Any, *, is_recorded: bool) -> bool:
        """Record a response to a watcher, and return whether it is the last one."""
        last = response.events[-1].kv.mod_revision if response.events else response.header.revision
        self._model.deliveries.append(Delivery(server.name, original, request.start_revision, last, response))
        if not response.canceled:
            request.start_revision, self._seen = last + 1, max(self._seen, last)
        if is_recorded:
            self._model.add_events(response.events, self.fleet.tick(), self.fleet.now())
        return bool(response.canceled)

    # --- Checks ------------------------------------------------------------------------------------------------------

    def describe_state(self, machine: Machine) -> _Moment:
        self._moments.append(self.fleet.tick())
        return _Moment(len(self._moments) - 1)

    def on_restore(self, state: _Moment, called: int, is_certain: bool) -> None:
        saved_from, saved_until = self._moments[state.number : state.number + 2]
        returned = self.fleet.tick() if is_certain else math.inf
        self._model.restores.append(Restore(saved_from, saved_until, called, returned, is_certain))

    def on_majority_lost(self) -> None:
        self._model.recoveries.append(self._seen)

    def _require(self, server: Machine, method: str, request: Any) -> None:
        call = self.fleet.run(self._call(method, request, server=server))
        assert call.response, f"etcd's API fails: {call}"

    def check_available(self, machine: Machine) -> None:
        if machine.is_server:
            self._require(machine, "Put", self._create_put(_KEYS[0], 0))
            self._require(machine, "Range", m.RangeRequest(**_ALL))

    def check_converged(self) -> None:
        for server in self.fleet.servers:
            self._require(server, "Range", m.RangeRequest(**_ALL))

    def check_history(self) -> None:
        deadline = self.fleet.now() + 30
        while self._waiting_calls or self._model.revision < self._seen:
            assert self.fleet.now() < deadline, f"a watcher stays at revision {self._model.revision} instead of {self._seen}"
            self.fleet.sleep(0.05)
        self._model.check()
        self._settlements += 1
        for restore in self._model.restores:
            # One without a response has had its time.
            restore.returned = min(restore.returned, self.fleet.tick())
