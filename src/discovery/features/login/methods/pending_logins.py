"""Logins with OpenID Connect that wait for the person's return from the provider. Only the leader's memory has them."""

from typing import Final

import msgspec

from discovery.model.acl import AuthMethod

LIFETIME_SECONDS: Final = 600.0
MAX_LOGINS: Final = 10_000
MAX_LOGINS_OF_CLIENT: Final = 1000


class PendingLogin(msgspec.Struct, frozen=True, kw_only=True):
    """Login that `client` has begun. `method` is the auth method as it was then, and `meta` is JSON or empty."""

    method: AuthMethod
    client: str
    redirect_uri: str
    client_nonce: str
    meta: str
    state: str
    nonce: str
    code_verifier: str
    started_at: float


class PendingLogins:
    """Logins by their state.

    A login needs no token, so any client can reach the limits. A rejection would then stop all logins for ten minutes. Instead,
    a further login replaces the oldest one of the client that has the most.
    """

    def __init__(self) -> None:
        self._logins: dict[str, PendingLogin] = {}
        self._of_client: dict[str, dict[str, None]] = {}
        """States in the order of their creation."""

    def add(self, login: PendingLogin) -> None:
        while self._logins and _is_expired(oldest := next(iter(self._logins.values())), login.started_at):
            self._remove(oldest.state)
        self._logins[login.state] = login
        states = self._of_client.setdefault(login.client, {})
        states[login.state] = None
        if len(states) > MAX_LOGINS_OF_CLIENT:
            self._remove(next(iter(states)))
        elif len(self._logins) > MAX_LOGINS:
            most = max(self._of_client.values(), key=len)
            self._remove(next(iter(most)))

    def take(self, state: str, now: float) -> PendingLogin | None:
        """Remove a login, and return it. None: it is unknown, or has expired."""
        if state not in self._logins:
            return None
        login = self._remove(state)
        return None if _is_expired(login, now) else login

    def _remove(self, state: str) -> PendingLogin:
        login = self._logins.pop(state)
        del self._of_client[login.client][state]
        if not self._of_client[login.client]:
            del self._of_client[login.client]
        return login


def _is_expired(login: PendingLogin, now: float) -> bool:
    return now - login.started_at > LIFETIME_SECONDS
