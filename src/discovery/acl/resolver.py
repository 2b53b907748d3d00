"""Interface through which the HTTP API finds the permissions of a request."""

from collections.abc import Callable
from typing import Protocol

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import Identity, IdentityResolver


class Identities(IdentityResolver, Protocol):
    """Token resolver of this agent. It can also resolve the tokens that it already knows without waiting."""

    @property
    def own_decisions(self) -> DecisionLog | None:
        """Log of the ACL decisions that this client agent has made itself. It is None on a server."""

    def find(self, secret: str) -> Identity:
        """Return the identity for a secret, using only what this agent already knows.

        Raises `TokenUnknown` if the token does not exist, or if the agent would have to wait for a server or for its store.
        """

    def on_change(self, secret: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once when the permissions of a token change or end. Return a function that cancels this."""
