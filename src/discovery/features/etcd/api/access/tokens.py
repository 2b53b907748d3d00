"""Tokens, which every server can verify without a write to the log.

A token has the form `USER.REVISION.TIME.SIGNATURE`: the user's name in hex, the auth revision and the Unix time (milliseconds)
of the login, and an HMAC-SHA256 of these.
"""

import hmac
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from discovery.features.etcd.state import errors
from discovery.features.etcd.state.auth import AuthState, User
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.operations import Caller
from discovery.tasks import runtime
from discovery.transport.grpc.calls import Metadata

_FORMAT: Final = re.compile(r"((?:[0-9a-f]{2})+)\.([0-9]{1,18})\.([0-9]{1,18})\.[0-9a-f]{32}")


@dataclass(slots=True)
class _VerifiedToken:
    caller: Caller
    user: User
    token_key: bytes
    used_at: float


class Tokens:
    """Tokens at one server. As in etcd, each expires `ttl_seconds` after the login or its last use at this server."""

    def __init__(self, ttl_seconds: float, clock: Callable[[], float] = runtime.time) -> None:
        self._ttl_seconds = ttl_seconds
        self._clock = clock
        self._recent: dict[str, _VerifiedToken] = {}
        self._older: dict[str, _VerifiedToken] = {}
        """What `_recent` had at `_rotated_at`. Tokens that are only here have expired by the next rotation."""
        self._rotated_at = clock()

    def issue(self, auth: AuthState, user: User) -> str:
        return _sign(auth, user, auth.revision, int(self._clock() * 1000))

    def identify(self, auth: AuthState, metadata: Metadata) -> Caller:
        """Return the user of the token, or else of the certificate. Raises `EtcdError`."""
        if not metadata.token:
            if not metadata.common_name:
                raise EtcdError(errors.USER_EMPTY)
            return Caller(metadata.common_name)
        now = self._clock()
        known = self._recent.get(metadata.token)
        if known is None or known.token_key is not auth.token_key or known.user is not auth.users.get(known.caller.user):
            known = self._add(auth, metadata.token, now)
        if now - known.used_at > self._ttl_seconds:
            raise EtcdError(errors.INVALID_AUTH_TOKEN)
        known.used_at = now
        return known.caller

    def _add(self, auth: AuthState, token: str, now: float) -> _VerifiedToken:
        verified = _verify(auth, token)
        if previous := self._recent.get(token) or self._older.get(token):
            verified.used_at = previous.used_at
        if now - self._rotated_at > self._ttl_seconds:
            self._older = self._recent
            self._recent = {}
            self._rotated_at = now
        self._recent[token] = verified
        return verified


def read_login_revision(token: str) -> int:
    """Return the auth revision that an unverified token states, or 0."""
    match = _FORMAT.fullmatch(token)
    return int(match[2]) if match else 0


def _sign(auth: AuthState, user: User, revision: int, time_ms: int) -> str:
    claims = f"{user.name.encode().hex()}.{revision}.{time_ms}"
    # The salted hash tells apart users who have the same name and revision before and after the restore of a backup.
    signed = b"%b %d %b" % (claims.encode(), user.password_revision, user.password_hash)
    return f"{claims}.{hmac.digest(auth.token_key, signed, 'sha256')[:16].hex()}"


def _verify(auth: AuthState, token: str) -> _VerifiedToken:
    match = _FORMAT.fullmatch(token)
    if match and (user := auth.users.get(bytes.fromhex(match[1]).decode(errors="replace"))) and user.password_hash:
        revision = int(match[2])
        time_ms = int(match[3])
        # A server that is behind the login may still have permissions that were revoked before it.
        is_current = auth.enabled_revision <= revision <= auth.revision
        if is_current and hmac.compare_digest(token, _sign(auth, user, revision, time_ms)):
            return _VerifiedToken(Caller(user.name, revision), user, auth.token_key, time_ms / 1000)
    raise EtcdError(errors.INVALID_AUTH_TOKEN)
