"""Clients that send transactions to all servers, watch their keys, and keep a lease alive."""

import itertools
import random
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Self

from tests.framework.agents import Agent
from tests.framework.waiting import TIMEOUT_SECONDS, until
from tests.framework.workloads.kv_load import PAUSE, Load

from .calls import call, stream
from .history import Condition, Pair, Pairs, Step, Transaction, check_history

_KEY_COUNT = 4
_TIMEOUTS = (0.3, 0.3, 0.3, 3.0)
"""Seconds that a client waits. Short waits keep the load high during faults, and long ones see the responses after a fault."""
_TARGETS = {"value": "VALUE", "mod_revision": "MOD", "version": "VERSION"}
_LEASE_SECONDS = 10


def to_pair(message: Any) -> Pair:
    return Pair(message.key, message.mod_revision, message.version, message.value)


def select_prefix(prefix: bytes) -> dict[str, Any]:
    return {"key": prefix, "range_end": prefix + b"\xff"}


class EtcdLoad(Load[Transaction]):
    """Context manager that runs the clients, and checks their results at its end. Each seed has its own keys."""

    def __init__(self, servers: Sequence[Agent], seed: int) -> None:
        super().__init__(servers, clients=8, seed=seed)
        self._prefix = b"load/%d/" % seed
        self._keys = [b"%b%d" % (self._prefix, number) for number in range(_KEY_COUNT)]
        self._last_key = self._prefix + b"last"
        self._lease_key = b"lease/%d" % seed
        self._watchers = [Watcher([server], self._prefix, self._last_key) for server in servers]
        self._watchers.append(Watcher(servers, self._prefix, self._last_key))
        self._clients.append(self._keep_alive)

    def __enter__(self) -> Self:
        self._renewed_at = time.monotonic()
        self._lease = self._call_until_answered("LeaseGrant", TTL=_LEASE_SECONDS).ID
        self._call_until_answered("Put", key=self._lease_key, lease=self._lease)
        self._abandoned_lease = self._call_until_answered("LeaseGrant", TTL=_LEASE_SECONDS // 2).ID
        for watcher in self._watchers:
            watcher.start()
        return super().__enter__()

    def __exit__(self, *error: object) -> None:
        try:
            super().__exit__(*error)
            if not any(error):
                self._check()
        finally:
            for watcher in self._watchers:
                watcher.has_ended = True

    def succeeded(self) -> int:
        with self._lock:
            return sum(each.has_written for each in self.history)

    def has_run_both_branches(self) -> bool:
        with self._lock:
            return {each.result[0] for each in self.history if each.conditions and each.result} == {True, False}

    def read_without_quorum(self, server: Agent) -> None:
        for step in (Step("list", self._prefix), Step("get", self._keys[0])):
            self._send(server, Transaction(b"", [step]), min(_TIMEOUTS))

    def _call_until_answered(self, method: str, **fields: Any) -> Any:
        return until(lambda: call(self._agents[0], method, TIMEOUT_SECONDS, **fields), f"a response to {method}")

    def _check(self) -> None:
        self._check_lease(exists=self._call_until_answered("Range", key=self._lease_key).count == 1)
        until(self._try_last_write, "the last write")
        until(lambda: all(watcher.has_ended for watcher in self._watchers), "all watchers to get the last write")
        check_history(self.history, [watcher.events for watcher in self._watchers])
        until(lambda: self._call_until_answered("LeaseTimeToLive", ID=self._abandoned_lease).TTL < 0, "a lease to expire")

    def _try_last_write(self) -> bool:
        """Write the key at which the watchers end, unless an earlier attempt has done so."""
        last = Transaction(b"%d" % next(self._values), [Step("put", self._last_key)], [Condition(self._last_key, "version", 0)])
        self._send(self._agents[0], last, TIMEOUT_SECONDS)
        return last.known

    # --- Transactions ---

    def _run(self, client: int, rng: random.Random) -> None:
        seen: dict[bytes, Pair] = {}
        while not self._stop.wait(PAUSE):
            transaction = self._choose_transaction(rng, seen)
            self._send(rng.choice(self._agents), transaction, rng.choice(_TIMEOUTS))
            if transaction.result:
                seen |= {pair.key: pair for pairs in transaction.result[1] for pair in pairs}

    def _choose_transaction(self, rng: random.Random, seen: dict[bytes, Pair]) -> Transaction:
        a, b, c = rng.sample(self._keys, 3)
        read_all = Step("list", self._prefix)
        reads = [[Step("get", a)], [read_all], [Step("get", a), Step("get", b)]]
        writes = [[Step("put", a)], [Step("put", a), Step("put", b), read_all], [Step("delete", b), Step("put", c)]]
        value = b"%d" % next(self._values)
        if rng.random() < 0.5:
            return Transaction(value, rng.choice(reads + writes))
        conditions = [_choose_condition(rng, key, seen.get(key)) for key in (a, b)[: rng.randint(1, 2)]]
        return Transaction(value, rng.choice(writes), conditions, rng.choice([*reads, writes[-1]]))

    def _send(self, server: Agent, transaction: Transaction, timeout: float) -> None:
        transaction.called = time.monotonic_ns()
        with self._lock:
            self.history.append(transaction)
        with suppress(OSError):  # The outcome stays unknown.
            _execute(server, transaction, timeout)

    # --- Lease ---

    def _keep_alive(self) -> None:
        servers = itertools.cycle(self._agents)
        while not self._stop.wait(10 * PAUSE):
            sent_at = time.monotonic()
            with suppress(OSError):
                exists = call(next(servers), "LeaseKeepAlive", 1.0, ID=self._lease).TTL > 0
                self._check_lease(exists=exists)
                self._renewed_at = sent_at if exists else self._renewed_at

    def _check_lease(self, *, exists: bool) -> None:
        assert exists or time.monotonic() > self._renewed_at + _LEASE_SECONDS, "the lease has ended within its TTL"


class Watcher(threading.Thread):
    """Client that resumes after its last revision, until `last_key` is written. With several servers, it changes them often."""

    def __init__(self, servers: Sequence[Agent], prefix: bytes, last_key: bytes) -> None:
        super().__init__(daemon=True)
        self._servers = itertools.cycle(servers)
        self._timeout = 1.0 if len(servers) > 1 else TIMEOUT_SECONDS
        self._responses_per_call = 5 if len(servers) > 1 else None
        self._prefix = prefix
        self._last_key = last_key
        self.events: list[Pair] = []
        self.has_ended = False

    def run(self) -> None:
        while not self.has_ended:
            with suppress(OSError):
                self._watch(next(self._servers))
            time.sleep(PAUSE)

    def _watch(self, server: Agent) -> None:
        request = select_prefix(self._prefix) | {"start_revision": self._revision + 1}
        for response in itertools.islice(
            stream(server, "Watch", self._timeout, create_request=request), self._responses_per_call
        ):
            assert not response.canceled, response
            pairs = [to_pair(event.kv) for event in response.events]
            assert not pairs or pairs[0].mod_revision > self._revision, f"a revision is split or repeated: {response}"
            for pair in pairs:
                self.events.append(pair)
                if pair.key == self._last_key:
                    self.has_ended = True
                    return

    @property
    def _revision(self) -> int:
        return self.events[-1].mod_revision if self.events else 0


def _choose_condition(rng: random.Random, key: bytes, seen: Pair | None) -> Condition:
    if seen is None or rng.random() < 0.2:
        return Condition(key, "version", 0)
    field = rng.choice(list(_TARGETS))
    return Condition(key, field, getattr(seen, field))


def _execute(server: Agent, transaction: Transaction, timeout: float) -> None:
    """Send a transaction and store its outcome. A single step uses Put or Range, which have their own paths in the server."""
    branches = (transaction.success, transaction.failure)
    success, failure = ([_encode_step(step, transaction.value) for step in steps] for steps in branches)
    if transaction.conditions or len(success) > 1:
        compare = [{"key": key, "target": _TARGETS[field], field: equals} for key, field, equals in transaction.conditions]
        response = call(server, "Txn", timeout, compare=compare, success=success, failure=failure)
        succeeded, parts = response.succeeded, [each.ListFields()[0][1] for each in response.responses]
    else:
        ((name, fields),) = success[0].items()
        response = call(server, "Put" if name == "request_put" else "Range", timeout, **fields)
        succeeded, parts = True, [response]
    transaction.returned = time.monotonic_ns()
    steps = transaction.success if succeeded else transaction.failure
    transaction.revision = response.header.revision
    transaction.result = (succeeded, [_decode_pairs(step, part) for step, part in zip(steps, parts, strict=True)])
    transaction.has_written = any(step.kind == "put" for step in steps)


def _encode_step(step: Step, value: bytes) -> dict[str, dict[str, Any]]:
    if step.kind == "put":
        return {"request_put": {"key": step.key, "value": value}}
    if step.kind == "delete":
        return {"request_delete_range": {"key": step.key, "prev_kv": True}}
    return {"request_range": select_prefix(step.key) if step.kind == "list" else {"key": step.key}}


def _decode_pairs(step: Step, response: Any) -> Pairs:
    return () if step.kind == "put" else tuple(map(to_pair, response.prev_kvs if step.kind == "delete" else response.kvs))
