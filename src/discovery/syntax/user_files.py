"""The only place that turns the bytes of a user's file into text. Values of keys and PEM files stay bytes."""

import io
import json
from typing import Any


class InvalidFile(ValueError):
    """Content that cannot be decoded. The text names the file."""


def decode_text(name: str, data: bytes) -> str:
    """Return UTF-8 as text without a BOM, and with LF for every line end. Raises `InvalidFile`."""
    try:
        return io.StringIO(data.decode("utf-8-sig"), newline=None).read()
    except UnicodeDecodeError as error:
        raise _create_encoding_error(name, error) from None


def decode_json(name: str, data: bytes) -> Any:
    """Return the value of JSON, which may also be in UTF-16 or UTF-32. Raises `InvalidFile`."""
    try:
        return json.loads(data)
    except UnicodeDecodeError as error:
        raise _create_encoding_error(name, error) from None
    except RecursionError:
        raise InvalidFile(f"{name}: the lists and objects are nested too deeply") from None
    except ValueError as error:
        raise InvalidFile(f"{name}: {error}") from None


def _create_encoding_error(name: str, error: UnicodeDecodeError) -> InvalidFile:
    lines = (error.object[: error.start] + b"?").splitlines()
    place = f"{name}:{len(lines)}:{len(lines[-1].decode(errors='replace'))}"
    return InvalidFile(f"byte 0x{error.object[error.start]:02x} is not valid UTF-8; save the file as UTF-8 ({place})")
