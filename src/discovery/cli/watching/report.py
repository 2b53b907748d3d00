"""`watch -report`: a service with a TTL check, which fails while the file is out of date or the watch does not run."""

import os
import re
import sys
import time
from typing import Final
from zlib import crc32

from discovery.api_client.client import Client, RequestError
from discovery.model.records import CRITICAL, PASSING

_INTERVAL_SECONDS: Final = 10.0
_REQUEST_SECONDS: Final = 5.0


class Report:
    """Service of one file. Its name is derived, because a check of the node or of another service would stop their traffic.

    The service outlives the watch on purpose. `silent_seconds` is the longest time between two calls of `send`.
    """

    def __init__(self, client: Client, file: str, silent_seconds: float) -> None:
        self._client = client._replace(scope={}, timeout_seconds=_REQUEST_SECONDS)
        self._path = os.path.abspath(file)
        self._name = re.sub(r"[^a-z0-9]+", "-", f"watch-{os.path.basename(file).lower()}")[:63].rstrip("-")
        self._id = f"{self._name}-{crc32(os.fsencode(self._path)):08x}"
        self._ttl = f"{silent_seconds + 3 * _INTERVAL_SECONDS:.0f}s"
        self._is_registered = False
        self._problem: str | None = None
        self._error = ""
        self._due_at = 0.0

    def send(self, problem: str) -> None:
        """Update the check if that is due. A failure only prints a warning, because the file matters more."""
        if problem == self._problem and time.monotonic() < self._due_at:
            return
        status = CRITICAL if problem else PASSING
        output = f"{self._path} is out of date. {problem}" if problem else f"{self._path} is up to date."
        try:
            if not self._is_registered:
                check = {"Name": "File is up to date", "TTL": self._ttl, "Status": status}
                self._client.put("/v1/agent/service/register", {"ID": self._id, "Name": self._name, "Check": check})
            self._client.put(f"/v1/agent/check/update/service:{self._id}", {"Status": status, "Output": output})
            self._error = ""
        except RequestError as error:
            if str(error) != self._error:
                print(f"Warning: -report cannot update the service {self._name}, will retry: {error}", file=sys.stderr)
            self._error = str(error)
        self._is_registered = not self._error
        self._problem = problem
        self._due_at = time.monotonic() + _INTERVAL_SECONDS
