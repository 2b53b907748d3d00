"""Clients that read, write and lock keys in several key groups through all agents, and the checks of their results."""

import base64
import contextlib
import http.client
import json
import random
import time
import urllib.error
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

from tests.features.ranges.simulation.history import Operation, Values
from tests.framework.agents import Agent
from tests.framework.features.ranges import SETTLE_SECONDS
from tests.framework.waiting import until
from tests.framework.workloads.kv_load import TIMEOUT, Load
from tests.framework.workloads.linearizability import is_linearizable

from .cluster import KEY_GROUPS, PREFIX

_DATA_CLIENTS, _LOCK_CLIENTS = 6, 3
_PAUSE_SECONDS = 0.15


class Failed(OSError):
    """Request without a result. A write may still be executed."""


class NotExecuted(Failed):
    """Request that was not sent, or whose error promises that it had no effect."""


def send(agent: Agent, method: str, path: str, body: object = None, *, timeout: float = TIMEOUT) -> Any:
    """Return the JSON of a reply, or None for a missing key or a failed transaction. Raises `Failed`."""
    try:
        return agent.http(method, path, body, timeout=timeout)
    except urllib.error.HTTPError as error:
        with error:
            text = error.read()
        if error.code in (404, 409):
            return None
        raise (NotExecuted if text.startswith(b"No cluster leader") else Failed)(f"{error.code} {text!r}") from None
    except (OSError, http.client.HTTPException) as error:
        is_refused = isinstance(getattr(error, "reason", None), ConnectionRefusedError)
        raise (NotExecuted if is_refused else Failed)(str(error)) from None


class Tenure(NamedTuple):
    """Time in which a session certainly held the lock on a key."""

    key: str
    start: int
    end: int


class RangeLoad(Load[Operation]):
    """Clients whose keys contain the seed, so that a late write cannot disturb the next run on the same cluster."""

    def __init__(self, agents: Sequence[Agent], seed: int) -> None:
        super().__init__(agents, clients=_DATA_CLIENTS + _LOCK_CLIENTS, seed=seed)
        self._keys = {group: (f"{group}{seed}/k/a", f"{group}{seed}/k/b") for group in KEY_GROUPS}
        self._lock_keys = [f"{group}{seed}/lock" for group in (KEY_GROUPS[1], KEY_GROUPS[-1])]
        self._created: list[str] = []
        """Keys that were written once, with an acknowledgement."""
        self._indexes: dict[bytes, int] = {}
        self._tenures: list[Tenure] = []
        self._sessions: set[str] = set()
        self._violations: list[str] = []
        self.counters: Counter[str] = Counter()

    def succeeded(self) -> int:
        return len(self._created)

    def read_without_quorum(self, server: Agent) -> None:
        with contextlib.suppress(Failed):
            reply = send(server, "GET", f"/v1/kv/{KEY_GROUPS[0]}?keys&consistent")
            raise AssertionError(f"{server.name} is cut off, but has answered a consistent read: {reply}")

    def _run(self, client: int, rng: random.Random) -> None:
        actions: dict[Callable[[random.Random, str], None], int] = {
            self._get: 8, self._list: 6, self._list_all: 1, self._put: 5, self._cas: 4, self._txn: 4, self._create: 3,
        }  # fmt: skip
        if client >= _DATA_CLIENTS:
            actions = {self._hold_lock: 1}
        while not self._stop.wait(2 * _PAUSE_SECONDS * rng.random()):
            action = rng.choices(list(actions), list(actions.values()))[0]
            try:
                action(rng, rng.choice(KEY_GROUPS))
                outcome = action.__name__.lstrip("_")
            except Failed:
                outcome = "failed"
            except Exception as error:
                self._violations.append(f"client {client} has ended: {error!r}")
                raise
            with self._lock:
                self.counters[outcome] += 1

    # --- Reads ---

    def _read(self, rng: random.Random, query: str, keys: Sequence[str]) -> dict[str, Any]:
        """Record what a query returns for `keys`. Return its entries by key, with decoded values."""
        called = time.monotonic_ns()
        reply = send(rng.choice(self._agents), "GET", f"/v1/kv/{query}{rng.choice(('', '&consistent'))}")
        entries = {each["Key"]: each | {"Value": base64.b64decode(each["Value"] or "")} for each in reply or ()}
        values: Values = {key: entries[key]["Value"] if key in entries else None for key in keys}
        self.history.append(Operation(called, values, returned=time.monotonic_ns()))
        for entry in (entries[key] for key in keys if key in entries):
            if self._indexes.setdefault(entry["Value"], entry["ModifyIndex"]) != entry["ModifyIndex"]:
                self._violations.append(f"{entry} had the index {self._indexes[entry['Value']]} before")
        return entries

    def _get(self, rng: random.Random, group: str) -> None:
        key = rng.choice(self._keys[group])
        self._read(rng, f"{key}?", [key])

    def _list(self, rng: random.Random, group: str) -> None:
        self._read(rng, f"{group}{self.seed}/k/?recurse", self._keys[group])

    def _list_all(self, rng: random.Random, _group: str = "") -> None:
        created = list(self._created)
        entries = self._read(rng, f"{PREFIX}?recurse", [key for keys in self._keys.values() for key in keys])
        if missing := [key for key in created if key not in entries]:
            self._violations.append(f"a list lacks acknowledged keys: {missing}")

    # --- Writes ---

    def _create_value(self) -> bytes:
        return b"%d" % next(self._values)

    def _write(self, rng: random.Random, path: str, body: object, written: Values, expected: Values) -> None:
        """Record a write, unless it has certainly had no effect. A read of its value then makes the history invalid."""
        operation = Operation(time.monotonic_ns(), expected, written)
        try:
            if send(rng.choice(self._agents), "PUT", path, body):
                self.history.append(replace(operation, returned=time.monotonic_ns()))
        except Failed as error:
            if not isinstance(error, NotExecuted):
                self.history.append(operation)
            raise

    def _put(self, rng: random.Random, group: str) -> None:
        key, value = rng.choice(self._keys[group]), self._create_value()
        self._write(rng, f"/v1/kv/{key}", value, {key: value}, {})

    def _read_version(self, rng: random.Random, key: str) -> tuple[int, Values]:
        entry = self._read(rng, f"{key}?", [key]).get(key, {})
        return entry.get("ModifyIndex", 0), {key: entry.get("Value")}

    def _cas(self, rng: random.Random, group: str) -> None:
        key, value = rng.choice(self._keys[group]), self._create_value()
        index, expected = self._read_version(rng, key)
        self._write(rng, f"/v1/kv/{key}?cas={index}", value, {key: value}, expected)

    def _txn(self, rng: random.Random, group: str) -> None:
        """Change both keys of a key group. The condition comes last, so that a failure has to undo the first change."""
        written = {key: self._create_value() for key in rng.sample(self._keys[group], 2)}
        first, second = ({"Key": key, "Value": base64.b64encode(value).decode()} for key, value in written.items())
        index, expected = self._read_version(rng, second["Key"])
        operations = [{"KV": first | {"Verb": "set"}}, {"KV": {**second, "Verb": "cas", "Index": index}}]
        self._write(rng, "/v1/txn", operations, dict(written), expected)

    def _create(self, rng: random.Random, group: str) -> None:
        key = f"{group}{self.seed}/{next(self._values)}"
        if send(rng.choice(self._agents), "PUT", f"/v1/kv/{key}", b"") is True:
            self._created.append(key)

    # --- Locks ---

    def _hold_lock(self, rng: random.Random, _group: str) -> None:
        """Take a lock with a new session, which has no checks and ends only when it is destroyed."""
        key, settings = rng.choice(self._lock_keys), {"LockDelay": "0s", "NodeChecks": []}
        session = send(rng.choice(self._agents), "PUT", "/v1/session/create", settings)["ID"]
        self._sessions.add(session)
        try:
            if send(rng.choice(self._agents), "PUT", f"/v1/kv/{key}?acquire={session}", b""):
                self._keep_lock(rng, key, session)
            else:
                self._stop.wait(rng.random())
        finally:
            while session in self._sessions and not self._stop.is_set():
                with contextlib.suppress(Failed):
                    self._destroy(rng.choice(self._agents), session)
                self._stop.wait(_PAUSE_SECONDS)

    def _keep_lock(self, rng: random.Random, key: str, session: str) -> None:
        start = time.monotonic_ns()
        self._stop.wait(2 * rng.random())
        self._tenures.append(Tenure(key, start, time.monotonic_ns()))
        entries = send(rng.choice(self._agents), "GET", f"/v1/kv/{key}")
        if not entries or entries[0].get("Session") != session:
            self._violations.append(f"the living session {session} has lost its lock: {json.dumps(entries)}")
        if rng.random() < 0.5:
            send(rng.choice(self._agents), "PUT", f"/v1/kv/{key}?release={session}", b"")

    def _destroy(self, agent: Agent, session: str) -> bool:
        send(agent, "PUT", f"/v1/session/destroy/{session}")
        self._sessions.discard(session)
        return True

    # --- Checks ---

    def check(self) -> None:
        """Read all keys once more, and check all results. The clients must have stopped, and the faults must have ended."""
        rng, agent = random.Random(self.seed), self._agents[0]

        def finish() -> bool:
            self._list_all(rng)
            for session in list(self._sessions):
                self._destroy(agent, session)
            return not any(entry.get("Session") for key in self._lock_keys for entry in send(agent, "GET", f"/v1/kv/{key}") or ())

        until(finish, "a list of all keys, and the release of all locks", SETTLE_SECONDS)
        assert not self._violations, "\n".join(self._violations)
        assert self._created, f"no key was created: {self.counters}"
        assert self._tenures, f"no lock was acquired: {self.counters}"
        for earlier, later in pairwise(sorted(self._tenures)):
            assert earlier.key != later.key or earlier.end < later.start, f"a lock had two holders: {earlier}, {later}"
        for group, keys in self._keys.items():
            history = _select(self.history, keys)
            is_valid = is_linearizable(history, tuple((key, None) for key in keys))
            assert is_valid, f"the history of {group} is not linearizable:\n" + "\n".join(map(str, history))


def _select(history: Sequence[Operation], keys: Sequence[str]) -> list[Operation]:
    """Return the operations on `keys`, without those of unknown outcome whose values no read has returned.

    They cannot explain any result, and each would double the time of the search.
    """
    seen = {value for each in history for value in each.expected.values()}
    return [
        replace(each, expected={key: each.expected[key] for key in keys if key in each.expected})
        for each in history
        if any(key in each.expected or key in each.written for key in keys)
        and (each.known or seen.intersection(each.written.values()))
    ]
