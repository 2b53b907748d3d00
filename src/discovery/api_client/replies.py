"""Decoding of HTTP responses into the records of `model`, so that mypy checks the names of their fields.

As in Go, unknown fields are ignored, and `null` means the default value. Use `Response.json` to print a response or to send it
back, because a record loses the unknown fields.
"""

from typing import Any, get_origin

import msgspec

from discovery.syntax.duration import decode_duration
from discovery.syntax.timestamp import Timestamp

from .client import RequestError, Response


def decode_reply[T](response: Response, reply_type: type[T]) -> T:
    """Decode a record, or a list or dict of records. Raises `RequestError`."""
    value = response.json(object_hook=lambda item: {name: field for name, field in item.items() if field is not None})
    if value is None:
        value = [] if get_origin(reply_type) is list else {}
    try:
        return msgspec.convert(value, reply_type, dec_hook=_decode_time)
    except msgspec.ValidationError as error:
        raise RequestError(f"unexpected response: {error}") from None


def _decode_time(value_type: type, value: Any) -> object:
    return Timestamp.parse(value) if value_type is Timestamp else decode_duration(value_type, value)
