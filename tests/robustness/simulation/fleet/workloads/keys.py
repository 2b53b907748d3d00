"""Concurrent operations on keys and locks. Each key must be linearizable, so no acknowledged write is lost."""

import base64
import math
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import dataclass
from typing import Any, Final

from tests.framework.workloads.linearizability import Operation, is_linearizable
from tests.robustness.simulation.fleet.fleet import REFUSED, Fleet, Machine, Part, Response
from tests.robustness.simulation.fleet.steps import operation

_NODE: Final = "sessions"
"""Node of all sessions. It has no agent and no checks, so only a request ends a session."""
_LOCKS: Final = ("lock0", "lock1")


@dataclass
class LockOperation:
    """`kind` is acquire, release, destroy, read or restore. The state of a lock is its holder, and the destroyed sessions."""

    kind: str
    session: str | None
    called: int
    returned: float = math.inf
    is_ranged: bool = False

    @property
    def known(self) -> bool:
        return self.returned < math.inf

    def apply(self, state: tuple[str | None, frozenset[str | None]]) -> tuple[bool, Hashable]:
        """Return whether the operation can succeed, and the state afterwards."""
        holder, destroyed = state
        match self.kind:
            case "acquire":
                return holder in (None, self.session) and self.session not in destroyed, (self.session, destroyed)
            case "release":
                # A range frees a lock shortly after the end of its session (docs/advanced/ranges.md), so the holder may be
                # faster.
                is_late = self.is_ranged and holder is None and self.session in destroyed
                return holder == self.session or is_late, (None, destroyed)
            case "destroy":
                return True, (None if holder == self.session else holder, destroyed | {self.session})
            case "restore":
                return True, (self.session, frozenset())
        return holder == self.session, state


def _decode(entry: dict[str, Any]) -> str:
    return base64.b64decode(entry["Value"] or "").decode()


class Keys(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._values: defaultdict[str, list[Operation]] = defaultdict(list)
        self._locks: defaultdict[str, list[LockOperation]] = defaultdict(list)
        self._sessions: list[str] = []
        self._requests: list[Any] = []
        self._lists: dict[int, tuple[Machine, bytes]] = {}
        """Keys of the main group by index, and the first server that has returned them."""

    def prepare(self) -> None:
        self.fleet.call(self.fleet.servers[0], "PUT", "/v1/catalog/register", {"Node": _NODE, "Address": "192.0.2.1"})
        for key in (prefix + name for prefix in self.fleet.prefixes for name in _LOCKS):
            self._locks[key] = []
        for number in range(2):
            self.create_session(random.Random(number))

    def _begin(self, work: Coroutine[Any, Any, object]) -> None:
        self._requests.append(self.fleet.spawn(work))

    async def _send(self, machine: Machine, method: str, path: str, body: object = None) -> Response:
        response = await machine.send(method, f"/v1/{path}", body)
        self.fleet.note(f"{method} {path} {body or ''!s} on {machine}: {response.status} {response.body[:80]!r}")
        is_expected = response.status in (200, 404) or b"invalid session" in response.body
        assert is_expected or self.fleet.is_disturbed, f"{method} {path} on {machine} fails without a fault: {response}"
        assert response.status in (200, 403, 404, 429) or not 0 < response.status < 500, f"{path} on {machine}: {response}"
        return response

    # --- Keys --------------------------------------------------------------------------------------------------------

    def _pick_key(self, rng: random.Random) -> str:
        return f"{rng.choice(self.fleet.prefixes)}key{rng.randrange(3)}"

    @operation(10)
    def add_key(self, rng: random.Random) -> None:
        """Write a key that no later write hides."""
        self._begin(self._write(self.fleet.pick(rng), f"{rng.choice(self.fleet.prefixes)}new{self.fleet.tick()}", "write"))

    @operation(5)
    def put_key(self, rng: random.Random) -> None:
        self._begin(self._write(self.fleet.pick(rng), self._pick_key(rng), "write"))

    @operation(2)
    def delete_key(self, rng: random.Random) -> None:
        self._begin(self._write(self.fleet.pick(rng), self._pick_key(rng), "delete"))

    @operation(6)
    def get_key(self, rng: random.Random) -> None:
        self._begin(self._read(self.fleet.pick(rng), self._pick_key(rng), rng.choice(["", "?consistent"])))

    @operation(3)
    def compare_and_set(self, rng: random.Random) -> None:
        self._begin(self._read(self.fleet.pick(rng), self._pick_key(rng), "", then_write=self.fleet.pick(rng)))

    async def _read(self, machine: Machine, key: str, query: str, then_write: Machine | None = None) -> None:
        called, response = self.fleet.tick(), await self._send(machine, "GET", f"kv/{key}{query}")
        if response.status not in (200, 404):
            return
        entry = response.json()[0] if response.status == 200 else None
        value = entry and _decode(entry)
        self._values[key].append(Operation(0, key, "read", called=called, returned=self.fleet.tick(), result=value))
        if then_write:
            await self._write(then_write, key, "cas", value, f"?cas={entry['ModifyIndex'] if entry else 0}")

    async def _write(self, machine: Machine, key: str, kind: str, expected: str | None = None, query: str = "") -> bool:
        called = self.fleet.tick()
        write = Operation(0, key, kind, None if kind == "delete" else f"v{called}", expected, called)
        self._values[key].append(write)
        method, body = ("PUT", write.argument.encode()) if write.argument else ("DELETE", None)
        response = await self._send(machine, method, f"kv/{key}{query}", body)
        # A restore may give a value another index, so a rejected comparison says nothing about the value.
        if response.status == REFUSED or (response.status == 200 and not response.json()):
            self._values[key].remove(write)
        elif response.status == 200:
            write.returned, write.result = self.fleet.tick(), True
        return write.known

    @operation(2)
    def compare_servers(self, rng: random.Random) -> None:
        """Check that servers at the same index have the same keys."""

        async def compare(server: Machine) -> None:
            response = await server.send("GET", f"/v1/kv/{self.fleet.prefixes[0]}?recurse&stale")
            if response.status == 200:
                other, body = self._lists.setdefault(response.state_index, (server, response.body))
                assert body == response.body, f"at one index, {other} has {body!r}, but {server} has {response}"

        for server in self.fleet.servers:
            self._begin(compare(server))

    # --- Locks -------------------------------------------------------------------------------------------------------

    @operation(1.5)
    def create_session(self, rng: random.Random) -> None:
        async def create(machine: Machine) -> None:
            response = await self._send(machine, "PUT", "session/create", {"Node": _NODE, "Checks": [], "LockDelay": "1ms"})
            if response.status == 200:
                self._sessions.append(response.json()["ID"])

        self._begin(create(self.fleet.pick(rng)))

    @operation(5)
    def acquire_lock(self, rng: random.Random) -> bool:
        return self._use_session(rng, "acquire", lambda key, session: f"kv/{key}?acquire={session}")

    @operation(3)
    def release_lock(self, rng: random.Random) -> bool:
        return self._use_session(rng, "release", lambda key, session: f"kv/{key}?release={session}")

    @operation(1)
    def destroy_session(self, rng: random.Random) -> bool:
        return self._use_session(rng, "destroy", lambda key, session: f"session/destroy/{session}")

    def _use_session(self, rng: random.Random, kind: str, create_path: Callable[[str, str], str]) -> bool:
        if not self._sessions:
            return False
        machine, key, session = self.fleet.pick(rng), rng.choice(list(self._locks)), rng.choice(self._sessions[-3:])

        async def use() -> None:
            used = LockOperation(kind, session, self.fleet.tick(), is_ranged=not key.startswith(self.fleet.prefixes[0]))
            histories = [history for name, history in self._locks.items() if name == key or kind == "destroy"]
            for history in histories:
                history.append(used)
            response = await self._send(machine, "PUT", create_path(key, session))
            if response.status == 200 and response.json():
                used.returned = self.fleet.tick()
            elif response.status in (200, REFUSED) or b"invalid session" in response.body:
                for history in histories:
                    history.remove(used)

        self._begin(use())
        return True

    # --- Checks ------------------------------------------------------------------------------------------------------

    def describe_state(self, machine: Machine) -> dict[str, Any]:
        """Return the entries. Those of a range lose their holder a moment after its end, and so they do after a restore."""
        # The keys of other parts change all the time.
        entries = {key: entry for key, entry in self._read_entries(machine).items() if key in self._values or key in self._locks}
        sessions = {session["ID"] for session in self.fleet.call(machine, "GET", "/v1/session/list?consistent")}
        for entry in entries.values():
            if entry.get("Session") not in sessions:
                entry.pop("Session", None)
        return entries

    def _read_entries(self, machine: Machine) -> dict[str, Any]:
        response = self.fleet.request(machine, "GET", "/v1/kv/?recurse&consistent")
        assert response.status in (200, 404), f"list of keys on {machine}: {response}"
        return {entry["Key"]: entry for entry in response.json() or ()}

    def _record(self, entries: dict[str, Any], called: int, returned: float, *, is_restore: bool) -> None:
        for key, history in self._locks.items():
            history.append(
                LockOperation("restore" if is_restore else "read", entries.get(key, {}).get("Session"), called, returned)
            )
        for key, values in self._values.items():
            value = _decode(entries[key]) if key in entries else None
            values.append(Operation(0, key, "write" if is_restore else "read", value, None, called, returned, value))

    def on_restore(self, state: dict[str, Any], called: int, is_certain: bool) -> None:
        self._record(state, called, self.fleet.tick() if is_certain else math.inf, is_restore=True)

    def check_available(self, machine: Machine) -> None:
        for prefix in self.fleet.prefixes:
            key = f"{prefix}new{self.fleet.tick()}"
            assert self.fleet.run(self._write(machine, key, "write")), f"{machine} accepts no write of {key}"
            self.fleet.call(machine, "GET", f"/v1/kv/{key}?consistent")

    def check_converged(self) -> None:
        assert all(request.done() for request in self._requests), "requests are still waiting"
        for machine in self.fleet.machines:
            self._read_entries(machine)

    def check_history(self) -> None:
        self._requests.clear()
        called, entries = self.fleet.tick(), self._read_entries(self.fleet.servers[0])
        self._record(entries, called, self.fleet.tick(), is_restore=False)
        for key, values in self._values.items():
            assert is_linearizable(values), f"{key} is not linearizable, or has lost a write: {values}"
            # Requests without a response have had their time. So the next part of the history begins with the last value.
            values[:-1], values[-1].kind = [], "write"
        for key, history in self._locks.items():
            assert is_linearizable(history, (None, frozenset())), f"{key} has had two holders, or has lost one: {history}"
            history[:-1], history[-1].kind = [], "restore"
