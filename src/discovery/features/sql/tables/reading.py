"""Requests to the agent, with errors for SQL clients."""

from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.api_client.client import RequestError, StatusError

from ..errors import SqlError, State

_STATES: Final[dict[int, State]] = {
    HTTPStatus.FORBIDDEN: State.INSUFFICIENT_PRIVILEGE,
    HTTPStatus.NOT_FOUND: State.OBJECT_NOT_IN_PREREQUISITE_STATE,
    HTTPStatus.NOT_IMPLEMENTED: State.OBJECT_NOT_IN_PREREQUISITE_STATE,
}


@contextmanager
def request_errors(action: str) -> Iterator[None]:
    """Catch `RequestError`. Raises a `SqlError` instead, which says that `action` failed."""
    try:
        yield
    except StatusError as error:
        reason = "the agent does not have this feature" if error.status == HTTPStatus.NOT_FOUND else error.text.strip()
        raise SqlError(_STATES.get(error.status, State.SYSTEM_ERROR), f"could not {action}: {reason}") from None
    except RequestError as error:
        raise SqlError(State.SYSTEM_ERROR, f"could not {action}: {error}") from None


def decode[T](body: bytes, shape: type[T]) -> T:
    """Decode JSON, and skip the fields that `shape` does not have. Raises `RequestError`."""
    try:
        return msgspec.json.decode(body, type=shape)
    except msgspec.DecodeError as error:
        raise RequestError(f"unexpected response: {error}") from None
