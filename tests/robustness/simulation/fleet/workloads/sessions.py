"""Workers that contend for locks through their own agents during all faults, as Consul's lock clients do.

The workers only record their calls. When the fleet settles, these give each session an earliest and a latest time for its end.
The end is then one more operation in the history of its lock, which must be linearizable with all results, values, lock indexes
and lock-delays. Each period between two calls of `settle` has new keys and sessions. A restore ends the checks of its period.
"""

import asyncio
import base64
import math
import random
from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.framework.virtual.agents import list_children
from tests.framework.workloads.linearizability import is_linearizable
from tests.robustness.simulation.fleet.faults.links_and_processes import Faults
from tests.robustness.simulation.fleet.faults.operators import FAILOVER_SECONDS, QUIET_SECONDS
from tests.robustness.simulation.fleet.fleet import NO_RESPONSE, REFUSED, REQUEST_SECONDS, Fleet, Machine, Part, Response
from tests.robustness.simulation.fleet.steps import fault

from .ranges import Ranges

_NAME: Final = "worker"
"""Name of the sessions and services of the workers."""
_WORKERS: Final = 4
_TTL_FACTOR: Final = 2
"""As in Consul, a session expires after twice its TTL."""
_CHECK_TTL_SECONDS: Final = 3
_OUTAGE_REQUEST_SECONDS: Final = 4.0
_LATE_SECONDS: Final = 1.0
"""Time by which an expiry, a release in a range or the end of a lock-delay may be late without a fault."""
_TICK_SECONDS: Final = 1e-8
"""Added to the time for each `tick`, to order the calls of one moment."""
_ROUNDING_SECONDS: Final = 0.01
_INSTALLED: Final = "receiving snapshot"
_UNKNOWN: Final = Response(NO_RESPONSE)


@dataclass(eq=False)
class _Call:
    """Request of a worker. `tick` is that of the response."""

    kind: str
    called: float
    value: str
    returned: float = math.inf
    tick: int = 0
    calm_since: float = math.inf
    """Time since which no fault had been an excuse when the response arrived."""
    is_before_faults: bool = False
    """Whether the response arrived before the first fault of its period."""
    response: Response = _UNKNOWN

    @property
    def is_calm(self) -> bool:
        return self.calm_since <= self.called

    @property
    def is_ok(self) -> bool:
        return self.response.status == 200

    @property
    def misses_session(self) -> bool:
        return (self.kind, self.response.status) == ("renew", 404) or b"invalid session" in self.response.body


@dataclass(eq=False)
class _Session:
    """A `ttl` of 0 never expires. `service` is the ID of a service whose TTL check the session has, or empty."""

    machine: Machine
    key: str
    ttl: int
    delay: int
    behavior: str
    has_serf_check: bool
    service: str
    id: str = ""
    create_index: int = 0
    calls: list[_Call] = field(default_factory=list, repr=False)
    earliest_end: float = 0.0
    latest_end: float = math.inf

    def list_calls(self, *kinds: str) -> list[_Call]:
        return [call for call in self.calls if call.kind in kinds and call.response.status != REFUSED]

    def find_expiry(self, seconds: float, *kinds: str) -> float:
        """Return the first time at which a timer may have expired that the calls of these kinds start again."""
        first, *others = self.list_calls(*kinds)
        expiry = first.called + seconds
        for call in others:
            # A session that has expired cannot be renewed, but a check can pass again.
            if call.is_ok and (call.kind == "renew" or call.returned < expiry):
                expiry = call.called + seconds
        return expiry


class _Lock(NamedTuple):
    """State of a key. `lock_index` is 0 if it does not exist. `lost_by` is the last session that has ended as its holder."""

    holder: str = ""
    lock_index: int = 0
    value: str = ""
    lost_by: _Session | None = None
    granted_at: float = 0.0
    """Time at which the last holder has learned that it has the lock."""


@dataclass
class _Operation:
    """`kind` is acquire, release, read or end. `result` is None if it is unknown."""

    kind: str
    called: float
    returned: float
    session: _Session | None = None
    value: str = ""
    result: object = None
    is_calm: bool = False
    forgotten_at: float = 0.0
    """Latest time of a snapshot that a replica may have loaded before the response. It lacks the lock-delays until then."""

    @property
    def known(self) -> bool:
        return self.returned < math.inf

    def may_skip_delay(self, lost_by: _Session) -> bool:
        return self.forgotten_at > lost_by.earliest_end

    def __repr__(self) -> str:
        session = self.session.id[:8] if self.session else ""
        return f"\n{self.called:.3f} to {self.returned:.3f} {self.kind} {session} {self.value} {self.result}"

    def apply(self, lock: _Lock) -> tuple[bool, Hashable]:
        """Return whether the result is possible, and the state afterwards. Without a result, only an effect counts."""
        if self.session is None:
            return self.result == lock[:3], lock
        is_holder, lost_by = lock.holder == self.session.id, lock.lost_by
        if self.kind == "end":
            freed = _Lock(granted_at=lock.granted_at) if self.session.behavior == "delete" else lock
            return is_holder or self.known, freed._replace(holder="", lost_by=self.session) if is_holder else lock
        if self.kind == "release":
            released = lock._replace(holder="", value=self.value)
            return is_holder == (self.result is not False), released if is_holder else lock
        is_taken = bool(lock.holder) and not is_holder
        if self.result is False:
            # A server starts a delay when it applies the end of the session. After a fault, that may be much later.
            delay_ends = lost_by.latest_end + lost_by.delay + 2 * _LATE_SECONDS if lost_by else -math.inf
            return is_taken or self.called < delay_ends or (lost_by is not None and not self.is_calm), lock
        if is_holder:
            return True, lock._replace(value=self.value)
        # The leader cannot delay a lock behind a holder whose own lock is not committed yet.
        is_early = (
            lost_by is not None and self.returned < lost_by.earliest_end + lost_by.delay and not self.may_skip_delay(lost_by)
        )
        is_early &= self.called > lock.granted_at
        return not is_taken and not is_early, _Lock(self.session.id, lock.lock_index + 1, self.value, lost_by, self.returned)


def _decode(response: Response) -> tuple[str, int, str]:
    if response.status == 404:
        return _Lock()[:3]
    (entry,) = response.json()
    return entry.get("Session", ""), entry["LockIndex"], base64.b64decode(entry["Value"] or "").decode()


class Sessions(Part):
    situations = (
        "session expired",
        "session ended by its check",
        "TTL check expired",
        "session ended with its failed node",
        "session outlived another one of its node",
        "session renewed for longer than its TTL",
        "cut-off holder lost its session",
        "lock refused",
        "lock taken after a lock-delay",
        "lock in a range taken after a lock-delay",
        "lock-delay across a change of leader",
        "key deleted with its session",
    )

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._workers: list[asyncio.Task[None]] = []
        self._is_working = False
        self._replicas: tuple[float, int, list[object], set[Path]] = 0.0, 0, [], set()
        """Time of the last sample, the number of received snapshots, the range processes, and the snapshot files."""
        self._snapshot_at = 0.0
        """Time of the last sample that found a new snapshot file."""
        self._has_started = False
        """Whether a server has started since the last sample."""
        self._begin_period()

    def _begin_period(self) -> None:
        self._sessions: list[_Session] = []
        self._reads: dict[str, list[_Call]] = {}
        self._calls: list[_Call] = []
        self._starts: dict[Machine, float] = {}
        """Time of the first start of each agent in this period."""
        self._transfers: list[float] = []
        self._restored: float = math.inf
        """`tick` before the first restore."""
        self._gaps: list[tuple[float, float, bool]] = []
        """For each snapshot that a replica may have loaded: the earliest time of the load, the latest time of the snapshot's
        state, and whether the replica was only one of a range.
        """

    def _sample_replicas(self) -> None:
        fleet, (sampled_at, old_received, old_processes, old_files) = self.fleet, self._replicas
        received = sum(machine.log().count(_INSTALLED) for machine in (*fleet.machines, *fleet.retired))
        processes: list[object] = [child for server in fleet.servers if server.process for child in list_children(server)]
        files = {path for server in fleet.servers for path in server.data_dir.glob("ra*/**/*.snapshot")}
        if files - old_files or received != old_received:
            self._snapshot_at = fleet.now()
        if (has_loaded := self._has_started or received != old_received) or processes != old_processes:
            self._gaps.append((sampled_at, self._snapshot_at, not has_loaded))
        self._replicas, self._has_started = (fleet.now(), received, processes, files), False

    def configure(self, machine: Machine) -> None:
        if machine.is_server:
            machine.config["session_ttl_min"] = "1s"

    def before_start(self, machine: Machine) -> None:
        self._starts.setdefault(machine, self.fleet.now())
        self._has_started |= machine.is_server

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        self._restored = min(self._restored, called)

    # --- Workers -----------------------------------------------------------------------------------------------------

    def after_step(self) -> None:
        self._sample_replicas()
        if self._is_working:
            return
        fleet, self._is_working = self.fleet, True
        rng = random.Random(f"{fleet.machines[0].config['node_id']} {fleet.now()}")
        self._reads = {f"{prefix}contended{fleet.tick()}": [] for prefix in fleet.prefixes[:2]}
        keys, shared = list(self._reads), rng.choice(fleet.machines)
        homes = [shared, shared, *rng.sample(fleet.machines, _WORKERS - 2)]
        self._workers = [
            fleet.spawn(self._work(random.Random(rng.random()), home, keys[number % len(keys)]))
            for number, home in enumerate(homes)
        ]
        self._workers.append(fleet.spawn(self._observe(rng)))

    def _read_clock(self) -> float:
        return self.fleet.now() + self.fleet.tick() * _TICK_SECONDS

    async def _send(self, machine: Machine, kind: str, path: str, body: object = None) -> _Call:
        call = _Call(kind, self._read_clock(), body.decode() if isinstance(body, bytes) else "")
        self._calls.append(call)
        method = "GET" if kind in ("read", "list", "info") else "PUT"
        timeout = _OUTAGE_REQUEST_SECONDS if self.fleet.is_disturbed else REQUEST_SECONDS
        call.response = await machine.send(method, f"/v1/{path}", body, timeout=timeout)
        call.returned, call.tick, call.is_before_faults = self._read_clock(), self.fleet.tick(), not self.fleet.has_had_outage
        call.calm_since = 0 if call.is_before_faults else math.inf if self.fleet.is_disturbed else self.fleet.excused_until
        return call

    async def _use(self, session: _Session, kind: str, path: str, body: object = None) -> _Call:
        session.calls.append(call := await self._send(session.machine, kind, path, body))
        return call

    async def _read(self, machine: Machine, key: str, query: str = "") -> str | None:
        """Return the holder of a lock, or None without an answer."""
        self._reads[key].append(call := await self._send(machine, "read", f"kv/{key}{query}"))
        return _decode(call.response)[0] if call.response.status in (200, 404) else None

    async def _observe(self, rng: random.Random) -> None:
        """List the sessions, to narrow down the times of their ends."""
        while self._is_working:
            await self._send(self.fleet.pick(rng), "list", "session/list")
            await asyncio.sleep(rng.uniform(0.3, 1))

    async def _work(self, rng: random.Random, machine: Machine, key: str) -> None:
        while self._is_working:
            machine = machine if machine in self.fleet.machines else rng.choice(self.fleet.machines)
            service = f"{_NAME}{self.fleet.tick()}" if rng.random() < 0.35 else ""
            has_serf_check = rng.random() < 0.5
            ttl = rng.choice([0, 0, 2] if has_serf_check else [1, 2, 2])
            behavior = rng.choice(["release", "release", "delete"])
            session = _Session(machine, key, ttl, rng.choice([0, 2, 2, 3]), behavior, has_serf_check, service)
            if await self._create(session):
                await self._contend(rng, session)
            if service:
                await self._use(session, "deregister", f"agent/service/deregister/{service}")
            await asyncio.sleep(rng.uniform(0.1, 0.3) if session.id else 1)

    async def _create(self, session: _Session) -> bool:
        if session.service:
            check = {"CheckID": session.service, "TTL": f"{_CHECK_TTL_SECONDS}s", "Status": "passing"}
            service = {"ID": session.service, "Name": _NAME, "Check": check}
            if not (await self._use(session, "register", "agent/service/register", service)).is_ok:
                return False
            await asyncio.sleep(0.2)
        fields = {
            "Name": _NAME,
            "TTL": f"{session.ttl}s" if session.ttl else "",
            "LockDelay": session.delay * 10**9,
            "Behavior": session.behavior,
        }
        checks = {
            "NodeChecks": ["serfHealth"] * session.has_serf_check,
            "ServiceChecks": [{"ID": session.service}] * bool(session.service),
        }
        if not (created := await self._use(session, "create", "session/create", fields | checks)).is_ok:
            return False
        session.id = created.response.json()["ID"]
        self._sessions.append(session)
        info = await self._use(session, "info", f"session/info/{session.id}")
        for stored in info.response.json() if info.is_ok else ():
            assert stored | fields == stored, f"a session with {fields} is stored as {stored}"
            session.create_index = stored["CreateIndex"]
        return True

    async def _contend(self, rng: random.Random, session: _Session) -> None:
        """Try to get the lock, hold it for some rounds, and then end in one of the ways in which programs do."""
        ending = rng.choice(["fail", "hang", "hang"] if session.service else ["destroy", "release", "vanish", "vanish"])
        rounds, is_main = rng.choice([1, 2, 6]), session.key.startswith(self.fleet.prefixes[0])
        while self._is_working and rounds > 0 and session.machine in self.fleet.machines:
            holder = await self._read(session.machine, session.key, rng.choice(["", "?consistent"]))
            rounds -= holder == session.id
            # Mostly wait until the lock is free. A holder writes its key again, and the others try what must be rejected.
            if holder == "" or (holder and rng.random() < 0.3 and (is_main or holder != session.id)):
                kind = "release" if holder and rng.random() < 0.3 else "acquire"
                if not (await self._write(session, kind)).is_ok:
                    break
            await asyncio.sleep(rng.uniform(0.5, 1.1))
            if not await self._renew(session, passes=True):
                return
        if ending in ("fail", "hang"):
            if ending == "fail":
                await self._use(session, "fail", f"agent/check/fail/{session.service}")
            while self._is_working and session.machine in self.fleet.machines:
                if not await self._renew(session, passes=False):
                    return
                await asyncio.sleep(1)
        elif ending == "release":
            await self._write(session, "release")
        if ending != "vanish" or not session.ttl or not self._is_working:
            await self._destroy(session)

    async def _write(self, session: _Session, kind: str) -> _Call:
        return await self._use(session, kind, f"kv/{session.key}?{kind}={session.id}", f"v{self.fleet.tick()}".encode())

    async def _renew(self, session: _Session, *, passes: bool) -> bool:
        """Renew a session, and return whether it may still exist."""
        if session.service and passes:
            await self._use(session, "pass", f"agent/check/pass/{session.service}")
        return not (await self._use(session, "renew", f"session/renew/{session.id}")).misses_session

    async def _destroy(self, session: _Session) -> None:
        while not (await self._use(session, "destroy", f"session/destroy/{session.id}")).is_ok:
            if session.ttl or not self._is_working or session.machine not in self.fleet.machines:
                return
            await asyncio.sleep(1)

    def _find_holder(self, machine: Machine, key_number: int = 0) -> _Session | None:
        self.after_step()
        for _ in range(5):
            # Wait for a free lock to be taken, but not for an outage to end.
            if (holder := self.fleet.run(self._read(machine, list(self._reads)[key_number]))) != "":
                break
            self.fleet.sleep(0.5)
        return next((each for each in self._sessions if each.id == holder), None)

    @fault(1.5)
    def cut_off_holder(self, rng: random.Random) -> bool:
        """Replace all faults by the silence of the agent of a holder, and wait until it has lost its lock."""
        fleet = self.fleet
        session = self._find_holder(fleet.pick(rng), rng.choice([0, -1]))
        if session is None or session.machine not in fleet.machines or fleet.corrupt - {session.machine}:
            return False
        while fleet.faults:
            fleet.end_fault(fleet.faults[0])
        fleet.find_part(Faults).separate(session.machine, [], fleet.back_end.links.silence, is_total=True)
        fleet.retry(partial(self.check_available, rng.choice(fleet.list_sound())), FAILOVER_SECONDS)
        return True

    @fault(2)
    def change_leader_in_lock_delay(self, rng: random.Random) -> bool:
        """Destroy the session of a holder, as operators do, and transfer the leadership at once."""
        fleet, machine = self.fleet, self.fleet.pick(rng)
        session = self._find_holder(machine)
        if session is None or not session.delay:
            return False
        session.calls.append(fleet.run(self._send(machine, "destroy", f"session/destroy/{session.id}")))
        fleet.excuse()
        if fleet.request(machine, "POST", "/v1/operator/raft/transfer-leader").status == 200:
            self._transfers.append(fleet.now())
        fleet.sleep(session.delay + _LATE_SECONDS)
        return True

    def rest(self) -> None:
        """Stop the workers, and wait for the end of their sessions."""
        fleet = self.fleet
        if not self._is_working:
            return
        self._is_working = False
        fleet.run(asyncio.wait(self._workers))
        fleet.retry(self._clean_up, FAILOVER_SECONDS)

    def _clean_up(self) -> None:
        fleet, server = self.fleet, self.fleet.servers[0]
        listed = fleet.run(self._send(server, "list", "session/list")).response
        assert listed.status == 200, f"list of sessions on {server}: {listed}"
        left = [each for each in listed.json() if each["Name"] == _NAME]
        for stored in [each for each in left if not each["TTL"]]:
            call = fleet.run(self._send(server, "destroy", f"session/destroy/{stored['ID']}"))
            for session in [each for each in self._sessions if each.id == stored["ID"]]:
                session.calls.append(call)
        assert not left, f"sessions do not expire without renewals: {left}"
        for key in self._reads:
            assert fleet.run(self._read(server, key)) == "", f"{key} is not free after the end of all sessions"
        for machine in fleet.machines if fleet.has_had_outage else ():
            for name, service in fleet.call(machine, "GET", "/v1/agent/services").items():
                if service["Service"] == _NAME:
                    fleet.call(machine, "PUT", f"/v1/agent/service/deregister/{name}")

    # --- Checks ------------------------------------------------------------------------------------------------------

    def check_available(self, machine: Machine) -> None:
        """Check that the workers whose agent the others cannot hear have lost their sessions and locks."""
        silent = {each.machine for each in self.fleet.faults if each.is_total} | set(self.fleet.retired)
        lost = {session.id: session for session in self._sessions if session.machine in silent}
        for stored in self.fleet.call(machine, "GET", "/v1/session/list"):
            assert stored["ID"] not in lost, f"{lost[stored['ID']]} outlasts the failure of its agent"
        for key in self._reads:
            assert self.fleet.run(self._read(machine, key)) not in (None, *lost), f"{key} on {machine} has no living holder"
        self.count("cut-off holder lost its session", sum(not each.list_calls("destroy") for each in lost.values()))

    def check_history(self) -> None:
        self._sample_replicas()
        for call in self._calls:
            if call.tick > self._restored:
                call.response, call.calm_since, call.is_before_faults = _UNKNOWN, math.inf, False
            is_unsynced = call.kind == "create" and f"Missing check '{_NAME}".encode() in call.response.body
            # A node that had failed at the time of a backup stays critical after the restore, until its agent has synced.
            is_unsynced |= b"'serfHealth' is in critical state" in call.response.body and call.called < self.fleet.patient_until
            is_answered = call.is_ok or call.misses_session or is_unsynced or (call.kind, call.response.status) == ("read", 404)
            assert is_answered or not call.is_calm, f"a request fails without a fault: {call}"
        checks = self.fleet.call(self.fleet.servers[0], "GET", "/v1/health/state/any")
        serf_checks = {check["Node"].lower(): check for check in checks if check["CheckID"] == "serfHealth"}
        lists = [
            (call, {each["ID"] for each in call.response.json()}) for call in self._calls if call.kind == "list" and call.is_ok
        ]
        for session in self._sessions:
            self._check_session(session, lists, serf_checks.get(session.machine.name.lower()))
        for session in self._sessions:
            others = [each for each in self._sessions if each.machine is session.machine]
            has_outlived = any(
                session.calls[0].called < each.earliest_end and each.latest_end < session.earliest_end for each in others
            )
            self.count("session outlived another one of its node", has_outlived)
        for key in self._reads:
            self._check_lock(key)
        self._begin_period()

    def _check_session(self, session: _Session, lists: list[tuple[_Call, set[str]]], serf_check: dict[str, Any] | None) -> None:
        """Check that a session has ended neither without a reason nor too late, and set the bounds of its end."""
        (created,) = session.list_calls("create")
        later = [(call, session.id in ids) for call, ids in lists if call.called > created.returned]
        alive = [created, *(call for call in session.list_calls("renew", "acquire") if call.is_ok and call.response.json())]
        alive_at = max(call.called for call in [*alive, *(call for call, is_listed in later if is_listed)])
        gone = [call for call in session.calls if call.misses_session or (call.kind == "destroy" and call.is_ok)]
        gone += [call for call, is_listed in later if not is_listed]
        session.latest_end = min((call.returned for call in gone), default=math.inf)
        reasons = self._list_reasons(session, serf_check)
        reason = min(reasons, key=reasons.__getitem__)
        session.earliest_end = max(alive_at, reasons[reason]) - _ROUNDING_SECONDS
        details = f"{session} with the reasons {reasons} and the calls {session.calls[-8:]}"
        assert alive_at < session.latest_end, f"a session exists at {alive_at}, after its end: {details}"
        assert session.earliest_end < session.latest_end, f"a session has ended too early: {details}"
        deadline = self._find_deadline(session)
        is_late = any(call.calm_since <= created.called and is_listed and call.called > deadline for call, is_listed in later)
        assert not is_late, f"a session still exists after {deadline}: {details}"
        if reason in self.situations and session.latest_end < reasons["request"]:
            self.count(reason)
        self.count("session renewed for longer than its TTL", 0 < _TTL_FACTOR * session.ttl < alive[-1].called - created.returned)

    def _list_reasons(self, session: _Session, serf_check: dict[str, Any] | None) -> dict[str, float]:
        """Return the earliest time of each reason that a session has had to end. `serf_check` is what its node has now."""
        reasons = {"request": min((call.called for call in session.list_calls("destroy", "deregister")), default=math.inf)}
        if session.ttl and session.list_calls("create")[0].is_ok:
            reasons["session expired"] = session.find_expiry(_TTL_FACTOR * session.ttl, "create", "renew")
        if session.service:
            reasons["TTL check expired"] = session.find_expiry(_CHECK_TTL_SECONDS, "register", "pass")
            reasons["session ended by its check"] = min((call.called for call in session.list_calls("fail")), default=math.inf)
            reasons["start of its agent"] = self._starts.get(session.machine, math.inf)
        # Only the failure of the node changes its check, and only the removal of the node creates the check anew.
        index = serf_check["ModifyIndex" if session.has_serf_check else "CreateIndex"] if serf_check else math.inf
        if self.fleet.has_had_outage and (index > session.create_index or self._restored < math.inf):
            reasons["session ended with its failed node"] = self._find_last_calm()
        return reasons

    def _find_last_calm(self) -> float:
        """Return a time before the first fault of this period."""
        return max((call.returned for call in self._calls if call.is_before_faults), default=0)

    def _find_deadline(self, session: _Session) -> float:
        """Return the time by which a session has ended if there is no fault."""
        deadlines = [call.returned + QUIET_SECONDS for call in session.list_calls("fail", "deregister")]
        if session.ttl:
            deadlines.append(session.list_calls("create", "renew")[-1].returned + _TTL_FACTOR * session.ttl + _LATE_SECONDS)
        if session.service:
            deadlines.append(session.list_calls("register", "pass")[-1].returned + _CHECK_TTL_SECONDS + QUIET_SECONDS)
        return min(deadlines, default=math.inf)

    def _check_lock(self, key: str) -> None:
        is_ranged = not key.startswith(self.fleet.prefixes[0])
        # A move postpones releases, and a new replica starts old lock-delays again.
        has_moved = is_ranged and self.fleet.find_part(Ranges).has_moved
        calm_until = 0 if has_moved else self._find_last_calm()
        gaps = [(start, end) for start, end, is_of_range in self._gaps if is_ranged or not is_of_range]
        reads = [call for call in self._reads[key] if call.response.status in (200, 404)]
        history = [_Operation("read", call.called, call.returned, result=_decode(call.response)) for call in reads]
        for session in [each for each in self._sessions if each.key == key]:
            writes = [
                _Operation(
                    call.kind,
                    call.called,
                    call.returned if call.is_ok else math.inf,
                    session,
                    call.value,
                    call.response.json() if call.is_ok else None,
                    call.is_calm and not has_moved,
                    max((end for start, end in gaps if start < call.returned), default=0),
                )
                for call in session.list_calls("acquire", "release")
                if not call.misses_session
            ]
            history += writes
            if any(each.result is not False for each in writes):
                late = session.latest_end + _LATE_SECONDS
                latest = session.latest_end if not is_ranged else late if late < calm_until else math.inf
                history.append(_Operation("end", session.earliest_end, latest, session))
        history.sort(key=lambda each: each.called)
        if not is_linearizable(history, _Lock()):
            raise AssertionError(f"{key} has a wrong holder, result, index or lock-delay: {self._shorten(history)}")
        self._count_locks(history, is_ranged=is_ranged)

    def _shorten(self, history: list[_Operation]) -> str:
        """Describe the operations up to the first one that no order explains."""
        for last in sorted(history, key=lambda each: each.returned):
            begun = [each for each in history if each.called <= last.returned]
            if not is_linearizable(begun, _Lock()):
                break
        return f"{begun[-25:]} of {list(dict.fromkeys(each.session for each in begun[-25:] if each.session))}"

    def _count_locks(self, history: list[_Operation], *, is_ranged: bool) -> None:
        holder: _Session | None = None
        for each in history:
            self.count("lock refused", (each.kind, each.result) == ("acquire", False))
            if each.result is not True:
                continue
            if holder is not None and holder is not each.session:
                self.count("key deleted with its session", holder.behavior == "delete")
                if holder.delay and not each.may_skip_delay(holder):
                    self.count(f"lock {'in a range ' * is_ranged}taken after a lock-delay")
                    has_changed = any(0 < time - holder.earliest_end < holder.delay for time in self._transfers)
                    self.count("lock-delay across a change of leader", has_changed)
            holder = each.session if each.kind == "acquire" else None
