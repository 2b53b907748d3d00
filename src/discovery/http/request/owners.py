"""Description of an HTTP request for the agent's budget (`tasks/request_budget.py`)."""

import re
from typing import Final

from discovery.base.bounded_map import BoundedMap

from .http_request import HttpRequest

_BLOCKING: Final = re.compile(r"[?&](?:index=0*[1-9]|hash=[^&])")
_TOKEN: Final = re.compile(r"[?&]token=([^&]+)")
_CONSISTENT: Final = re.compile(r"[?&]consistent\b")
_REQUEST_BYTES: Final = 20_000
"""Memory of a short request in progress, including its task and its call to a server."""
_ASCII_FACTOR: Final = 8
_UNICODE_FACTOR: Final = 20
"""Memory for each byte of a request's target. It is copied several times, and one emoji makes each character take four bytes."""
_HEADER_FACTOR: Final = 4
_MAX_LOCKS: Final = 4096


def is_blocking_query(method: str, target: str) -> bool:
    """Return whether a request has the `index` or `hash` of a blocking query."""
    return method == "GET" and "=" in target and _BLOCKING.search(target) is not None


def is_consistent(request: HttpRequest) -> bool:
    return _CONSISTENT.search(request.target) is not None


def find_token(request: HttpRequest) -> str:
    """Return the token that the client has sent, without parsing the query string. Escapes are not decoded."""
    found = _TOKEN.search(request.target) if "token=" in request.target else None
    return found[1] if found else request.head.token


def measure_request(request: HttpRequest) -> int:
    """Return the approximate bytes that a request in progress occupies, without its body."""
    target = request.target
    factor = _ASCII_FACTOR if target.isascii() and "%" not in target else _UNICODE_FACTOR
    return _REQUEST_BYTES + len(target) * factor + request.head.size * _HEADER_FACTOR


class AcquiredLocks:
    """Keys that applications have locked through this agent. Consul's Go client gives up its lock if its watch of the key fails.

    A key stays here after its release. That does no harm, because it only decides which watches give way last.
    """

    def __init__(self) -> None:
        self._hashes: BoundedMap[int, bool] = BoundedMap(_MAX_LOCKS)

    def add(self, key: str, session: str) -> None:
        # The holder of a semaphore locks a key that is named after its session, and watches the directory.
        self._hashes.put(hash(key.removesuffix(f"/{session}").rstrip("/")), True)

    def __contains__(self, key: str) -> bool:
        is_known = self._hashes.get(digest := hash(key.rstrip("/"))) is not None
        if is_known:
            self._hashes.touch(digest)
        return is_known
