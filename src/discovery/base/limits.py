"""Limits that several interfaces share."""

from typing import Final

MAX_NESTING: Final = 64
"""Maximum depth of nested lists and maps in a request. The deepest structures of Consul's API have about ten levels."""
MAX_ELEMENTS: Final = 16_384
"""Maximum number of elements in a list of a request.

The size of the request is not a sufficient limit: an element of two bytes can become a record that needs a kilobyte of memory.
"""
MAX_PORT: Final = 65535


class ClientQuota:
    """Limit for the number of connections or tasks: `total` for all clients, and `per_client` for each client address.

    The value 0 means no limit. One address gets at most half of `total`, so that it cannot lock out other clients. Clients on a
    Unix socket have an empty address, and only `total` limits them.
    """

    def __init__(self, total: int = 0, per_client: int = 0) -> None:
        self.per_client = per_client
        self._total = total
        self._used = 0
        self._used_by_client: dict[str, int] = {}

    @property
    def client_limit(self) -> int:
        """Maximum number of connections or tasks for one client address, or 0 if there is no limit."""
        half = (self._total + 1) // 2
        return min(half, self.per_client) if half and self.per_client > 0 else half or self.per_client

    def acquire(self, client: str) -> bool:
        """Count one more connection or task for `client`. If that would exceed a limit, count nothing and return False."""
        used = self._used_by_client.get(client, 0)
        if 0 < self._total <= self._used or (client and 0 < self.client_limit <= used):
            return False
        self._used += 1
        self._used_by_client[client] = used + 1
        return True

    def release(self, client: str) -> None:
        self._used -= 1
        if used := self._used_by_client.pop(client, 0) - 1:
            self._used_by_client[client] = used

    def describe_refusal(self, setting: str = "") -> str:
        """Return why `acquire` has just refused a connection. `setting` is the configuration key for `per_client`."""
        if 0 < self._total <= self._used:
            return f"{self._used} connections are open; raise the limit for open files to allow more"
        remedy = setting if self.client_limit == self.per_client else "the limit for open files"
        return f"this client has reached its limit of {self.client_limit} connections; raise {remedy} to allow more"
