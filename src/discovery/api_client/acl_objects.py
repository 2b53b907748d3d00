"""Changes of ACL objects that do not undo the changes of other clients."""

import time
from collections.abc import Callable
from typing import Any, Final

from discovery.model.acl import CAS_UNSUPPORTED

from .client import Client, StatusError

_RETRY_SECONDS: Final = (0.0, 0.1, 0.3, 1.0, 2.0)
"""Pauses before the retries. A secondary datacenter needs time to copy the other client's change."""


def edit_object(client: Client, path: str, stored: dict[str, Any], edit: Callable[[dict[str, Any]], dict[str, Any]]) -> Any:
    """Replace the object `stored` at `path` by `edit(stored)`, and return the result. Raises `RequestError`.

    If the object has changed meanwhile, edit its new version instead.
    """
    for pause in _RETRY_SECONDS:
        try:
            return _replace(client, path, stored, edit(stored))
        except StatusError as error:
            if error.status != 409:
                raise
            time.sleep(pause)
            stored = client._replace(stale=False).get(path).json()
    return _replace(client, path, stored, edit(stored))


def _replace(client: Client, path: str, stored: dict[str, Any], edited: dict[str, Any]) -> Any:
    try:
        return client.put(path, edited, {"cas": str(stored["ModifyIndex"])}).json()
    except StatusError as error:
        if error.text != CAS_UNSUPPORTED:
            raise
    return client.put(path, edited).json()
