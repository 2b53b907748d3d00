"""Permissions as a part of cache keys: requests share a cached response only if their tokens have the same permissions."""

from collections.abc import Callable

from discovery.acl.resolver import Identities
from discovery.acl.settings import TokenSlots
from discovery.model.errors import DiscoveryError


class RequestPermissions:
    """Finds the permissions of a request, as of now: a changed, expired or deleted token no longer finds its former responses."""

    def __init__(self, identities: Identities, tokens: TokenSlots) -> None:
        self._identities = identities
        self._tokens = tokens

    def find_key(self, token: str) -> str | None:
        """Return a text that is equal for equal permissions. `token` is that of the request, or empty.

        Return None if a handler has to decide. Responses to requests without a token differ from others with the same
        permissions, because they do not tell whether results were filtered.
        """
        secret = token or self._tokens.default
        try:
            key = self._identities.find(secret).authorizer.key
        except DiscoveryError:
            return None
        return key if secret else f"anonymous {key}"

    def on_change(self, token: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the permissions of a request change. Return a function that cancels this."""
        return self._identities.on_change(token or self._tokens.default, callback)
