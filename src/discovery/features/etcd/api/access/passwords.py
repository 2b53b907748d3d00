"""Password hashes. bcrypt runs in threads of its own, so that a flood of logins delays neither the event loop nor disk writes."""

import base64
import os
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import bcrypt

from discovery.features.etcd.state import errors
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import ThreadPool
from discovery.wire.grpc import GrpcError, Status

MAX_PENDING: Final = 1024
_MAX_THREADS: Final = 4
_MAX_PASSWORD_BYTES: Final = 72
_HASH: Final = re.compile(rb"\$2[abxy]\$(0[4-9]|[12][0-9]|3[01])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")


class Passwords:
    """Queue of bcrypt computations. Its methods raise `EtcdError` if it is full."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        threads = min(_MAX_THREADS, max(1, (os.cpu_count() or 1) // 2))
        self._threads = ThreadPool("bcrypt", threads)
        self._pending = 0

    async def hash(self, password: str) -> bytes:
        if len(password.encode()) > _MAX_PASSWORD_BYTES:
            raise GrpcError(Status.UNKNOWN, f"bcrypt: password length exceeds {_MAX_PASSWORD_BYTES} bytes")
        return await self._run(bcrypt.hashpw, password.encode(), bcrypt.gensalt(self._cost, b"2a"))

    async def is_correct(self, password: str, password_hash: bytes) -> bool:
        if not _HASH.fullmatch(password_hash):
            # The response time must not reveal which users exist.
            await self.hash("")
            return False
        return await self._run(bcrypt.checkpw, password.encode()[:_MAX_PASSWORD_BYTES], password_hash)

    async def _run[T](self, function: Callable[[bytes, bytes], T], password: bytes, salt: bytes) -> T:
        if self._pending >= MAX_PENDING:
            raise EtcdError(errors.TOO_MANY_REQUESTS)
        self._pending += 1
        try:
            return await self._threads.run(function, password, salt)
        finally:
            self._pending -= 1


def decode_hash(text: str) -> bytes:
    """Decode the field `hashedPassword`. Raises `GrpcError`."""
    with suppress(ValueError):
        if _HASH.fullmatch(decoded := base64.b64decode(text)):
            return decoded
    raise GrpcError(Status.INVALID_ARGUMENT, "invalid hashedPassword, expected a bcrypt hash in base64")
