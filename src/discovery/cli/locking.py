"""Locks and semaphores on keys, compatible with those of Consul's clients.

A lock is the key `<prefix>/.lock`, acquired by a session. A semaphore with the limit n is the same key with a list of at most n
holders, which changes only by check-and-set. Every contender has a key `<prefix>/<session>` that disappears with its session.
This allows the other contenders to remove failed holders from the list. They wait for the lock-delay of that key first, during
which the failed holder stops its command (see `lock_guard`).

Source: Consul documentation, "Distributed Semaphore" and `consul lock`; flags and bodies as observed.
"""

import base64
import json
import threading
import time
from typing import Any, Final, Protocol

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.model.semaphores import SEMAPHORE_FLAGS

from .lock_guard import LOCK_DELAY_SECONDS, read_clock

LOCK_FLAGS: Final = 0x2DDCCBC058A50C18
"""Value of a key's `Flags` field, by which clients recognize the key of a lock."""

SESSION_TTL_SECONDS: Final = 15.0
REQUEST_TIMEOUT_SECONDS: Final = 10.0
"""Time limit for a response, in addition to the wait of a blocking query."""
_RENEW_SECONDS: Final = SESSION_TTL_SECONDS / 2
_CHECK_WAIT_SECONDS: Final = 1.0
_CHECK_TIMEOUT_SECONDS: Final = 4.0
_MAX_WAIT_SECONDS: Final = 15.0
_MIN_WAIT_SECONDS: Final = 0.001
_LOCK_DELAY_RETRY_SECONDS: Final = 5.0
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409


class LockError(Exception):
    """Error for an existing key that is used in a different way, for example as a semaphore instead of a lock."""


class Deadline:
    """Time limit for acquiring a lock; None means no limit. The first attempt is always made."""

    def __init__(self, seconds: float | None) -> None:
        self._end = None if seconds is None else time.monotonic() + seconds

    def remaining_seconds(self) -> float:
        return _MAX_WAIT_SECONDS if self._end is None else min(_MAX_WAIT_SECONDS, self._end - time.monotonic())


class DistributedLock(Protocol):
    """Interface of locks and semaphores. All methods raise `RequestError` and `LockError`."""

    acquired_at: float
    """Time on `read_clock` just before the request that acquired the lock was sent."""

    def acquire(self, deadline: Deadline) -> bool:
        """Wait for the lock. Return False if the deadline passes."""

    def check_held(self, index: int) -> tuple[bool, int]:
        """Return whether we hold the lock, and the index for the next call.

        With an index from an earlier call, wait up to a second for a change.
        """

    def release(self) -> None: ...
    def clean_up(self) -> bool:
        """Delete unused keys. Return False if other clients still use the lock."""


class Session:
    """Session that a background thread renews until it is closed or expires."""

    def __init__(self, client: Client, name: str, behavior: str = "") -> None:
        """Create the session. Raise `RequestError`."""
        body = {"Name": name, "TTL": f"{SESSION_TTL_SECONDS:.0f}s", **({"Behavior": behavior} if behavior else {})}
        body["LockDelay"] = f"{LOCK_DELAY_SECONDS:.0f}s"
        self._client = client
        self.renewal_due_at = read_clock() + _RENEW_SECONDS
        self.id: str = client.put("/v1/session/create", body).json()["ID"]
        self._closed = threading.Event()
        threading.Thread(target=self._keep_alive, daemon=True).start()

    def close(self) -> None:
        """End the session, which releases its locks. If this raises `RequestError`, the session expires by itself."""
        self._closed.set()
        self._client.put(f"/v1/session/destroy/{self.id}")

    def renew(self) -> bool:
        """Renew the session now. Return False if it has ended. Raises `RequestError`."""
        sent_at = read_clock()
        try:
            self._client._replace(timeout_seconds=_CHECK_TIMEOUT_SECONDS).put(f"/v1/session/renew/{self.id}")
        except StatusError as error:
            if error.status != _NOT_FOUND:
                raise
            self._closed.set()
            return False
        self.renewal_due_at = sent_at + _RENEW_SECONDS
        return True

    def _keep_alive(self) -> None:
        pause = _RENEW_SECONDS
        while not self._closed.wait(pause):
            try:
                self.renew()
                pause = _RENEW_SECONDS
            except RequestError:
                pause = 1.0


class KeyLock:
    def __init__(self, client: Client, prefix: str, session: str) -> None:
        self._client = client
        self._path = f"/v1/kv/{_join_key(prefix, '.lock')}"
        self._session = session
        self.acquired_at = 0.0

    def acquire(self, deadline: Deadline) -> bool:
        index = 0
        wait = max(_MIN_WAIT_SECONDS, deadline.remaining_seconds())
        while wait > 0:
            self.acquired_at = read_clock()
            pair, index = self._read(_build_wait_params(index, wait), wait + REQUEST_TIMEOUT_SECONDS)
            if _get_holder(pair) == self._session:
                return True
            if not _get_holder(pair):
                self.acquired_at = read_clock()
                if self._write("acquire"):
                    return True
                pair, index = self._read({})
                if not _get_holder(pair):
                    # The lock is free but cannot be acquired during the lock delay. A blocking query does not wait for its end.
                    index = 0
                    time.sleep(max(0.0, min(_LOCK_DELAY_RETRY_SECONDS, deadline.remaining_seconds())))
            wait = deadline.remaining_seconds()
        return False

    def check_held(self, index: int) -> tuple[bool, int]:
        pair, index = self._read(_build_check_params(index), _CHECK_TIMEOUT_SECONDS)
        return _get_holder(pair) == self._session, index

    def release(self) -> None:
        self._write("release")

    def clean_up(self) -> bool:
        pair, _ = self._read({})
        if pair is None:
            return True
        if _get_holder(pair):
            return False
        return bool(self._client.delete(self._path, params={"cas": str(pair["ModifyIndex"])}).json())

    def _read(
        self, params: dict[str, str | bool], timeout_seconds: float = REQUEST_TIMEOUT_SECONDS
    ) -> tuple[dict[str, Any] | None, int]:
        response = self._client._replace(timeout_seconds=timeout_seconds).get(self._path, params, accept=(200, _NOT_FOUND))
        pair: dict[str, Any] | None = response.json()[0] if response.status == 200 else None
        if pair is not None and pair["Flags"] != LOCK_FLAGS:
            raise LockError("Existing key does not match lock use")
        return pair, response.index

    def _write(self, operation: str) -> bool:
        return bool(self._client.put(self._path, b"", {operation: self._session, "flags": str(LOCK_FLAGS)}).json())


class Semaphore:
    def __init__(self, client: Client, prefix: str, session: str, limit: int) -> None:
        self._client = client
        self._prefix = f"/v1/kv/{prefix.strip('/')}"
        self._key = _join_key(prefix, ".lock")
        self._contender = f"/v1/kv/{_join_key(prefix, session)}"
        self._session = session
        self._limit = limit
        self.acquired_at = 0.0

    def acquire(self, deadline: Deadline) -> bool:
        """Wait for a place in the semaphore. Return False if the deadline passes. Raises `LockError`."""
        if not self._client.put(self._contender, b"", {"acquire": self._session, "flags": str(SEMAPHORE_FLAGS)}).json():
            raise LockError("failed to make contender entry")
        index = 0
        wait = max(_MIN_WAIT_SECONDS, deadline.remaining_seconds())
        while wait > 0:
            pairs, index = self._list_pairs(_build_wait_params(index, wait), wait + REQUEST_TIMEOUT_SECONDS)
            listed, modified = self._find_holders(pairs)
            live = _find_live_sessions(pairs)
            if self._session not in live:
                # The others would take the place of this holder while its command runs.
                raise RequestError("the session was invalidated")
            holders = [holder for holder in listed if holder in live or self._is_delayed(holder)]
            if self._session in holders or len(holders) < self._limit:
                self.acquired_at = read_clock()
                if self._write([*holders, self._session], modified):
                    return True
                index = 0
            elif not live.issuperset(holders):
                # A blocking query does not wait for the end of a lock-delay.
                index = 0
                time.sleep(max(0.0, min(_CHECK_WAIT_SECONDS, deadline.remaining_seconds())))
            wait = deadline.remaining_seconds()
        return False

    def check_held(self, index: int) -> tuple[bool, int]:
        pairs, index = self._list_pairs(_build_check_params(index), _CHECK_TIMEOUT_SECONDS)
        return self._session in self._find_holders(pairs)[0] and self._session in _find_live_sessions(pairs), index

    def release(self) -> None:
        done = False
        while not done:
            holders, modified = self._find_holders(self._list_pairs({})[0])
            rest = [holder for holder in holders if holder != self._session]
            done = rest == holders or self._write(rest, modified)
        self._client.delete(self._contender)

    def clean_up(self) -> bool:
        holders, modified = self._find_holders(self._list_pairs({})[0])
        if holders:
            return False
        return not modified or bool(self._client.delete(f"/v1/kv/{self._key}", params={"cas": str(modified)}).json())

    def _is_delayed(self, holder: str) -> bool:
        """Return whether the lock-delay of a failed holder is still running.

        Servers show this only by refusing to let another session acquire that holder's key.
        """
        key = _join_key(self._key.rpartition("/")[0], holder)
        operations = [{"KV": {"Verb": verb, "Key": key, "Session": self._session}} for verb in ("lock", "delete")]
        try:
            self._client.put("/v1/txn", operations)
        except StatusError as error:
            if error.status != _CONFLICT:
                raise
            return True
        return False

    def _list_pairs(
        self, params: dict[str, str | bool], timeout_seconds: float = REQUEST_TIMEOUT_SECONDS
    ) -> tuple[list[dict[str, Any]], int]:
        client = self._client._replace(timeout_seconds=timeout_seconds)
        response = client.get(self._prefix, {"recurse": True, **params}, accept=(200, _NOT_FOUND))
        return (response.json() if response.status == 200 else []), response.index

    def _find_holders(self, pairs: list[dict[str, Any]]) -> tuple[list[str], int]:
        """Return the listed holders, including failed ones, and the list's `ModifyIndex`, which is 0 if there is no list."""
        return next(((self._read_holders(pair), pair["ModifyIndex"]) for pair in pairs if pair["Key"] == self._key), ([], 0))

    def _read_holders(self, pair: dict[str, Any]) -> list[str]:
        if pair["Flags"] != SEMAPHORE_FLAGS:
            raise LockError("Existing key does not match semaphore use")
        try:
            value = json.loads(base64.b64decode(pair["Value"] or ""))
            limit = value["Limit"]
            holders = list(value["Holders"])
        except ValueError, KeyError, TypeError:
            raise LockError("Existing key does not contain a semaphore") from None
        if limit != self._limit:
            raise LockError(f"semaphore limit conflict (lock: {limit}, local: {self._limit})")
        return holders

    def _write(self, holders: list[str], modified: int) -> bool:
        body = {"Limit": self._limit, "Holders": dict.fromkeys(holders, True)}
        params = {"cas": str(modified), "flags": str(SEMAPHORE_FLAGS)}
        return bool(self._client.put(f"/v1/kv/{self._key}", body, params).json())


def _join_key(prefix: str, name: str) -> str:
    return f"{prefix.strip('/')}/{name}"


def _get_holder(pair: dict[str, Any] | None) -> str:
    return str(pair.get("Session", "")) if pair is not None else ""


def _find_live_sessions(pairs: list[dict[str, Any]]) -> set[str]:
    return {pair["Session"] for pair in pairs if pair.get("Session")}


def _build_wait_params(index: int, seconds: float) -> dict[str, str | bool]:
    return {"index": str(index or ""), "wait": f"{max(1, round(seconds * 1000))}ms"}


def _build_check_params(index: int) -> dict[str, str | bool]:
    return {**(_build_wait_params(index, _CHECK_WAIT_SECONDS) if index else {}), "consistent": True, "stale": False}
