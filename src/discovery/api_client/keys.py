"""Reads of the KV store, including keys that a URL path cannot name."""

import base64
import codecs
import json
import re
from collections.abc import Iterator
from typing import Any, Final

from discovery.syntax.url_paths import is_clean

from .client import Client, RequestError, Response

_SEPARATORS: Final = re.compile(r"[\s\[,]*")


def key_path(key: str) -> str:
    return f"/v1/kv/{key}"


def fits_in_path(key: str) -> bool:
    """Return whether a URL path always names this key or prefix. The path of `a//b` leads to `a/b` if no such key exists."""
    return is_clean(key_path(key))


def widen_prefix(prefix: str) -> str:
    """Return the longest start of `prefix` that fits in a path. Its list includes all keys that begin with `prefix`."""
    while not fits_in_path(prefix):
        prefix = prefix[:-1]
    return prefix


def read_exact_key(client: Client, key: str) -> tuple[dict[str, Any] | None, int]:
    """Return the entry with exactly this name or None, and an index that covers its last change. Raises `RequestError`."""
    response = client.get(key_path(widen_prefix(key)), {"recurse": not fits_in_path(key)}, accept=(200, 404))
    pair = next((pair for pair in decode_pairs(response) if pair["Key"] == key), None)
    return pair, pair["ModifyIndex"] if pair else response.index


def list_exact_prefix(client: Client, prefix: str) -> list[str]:
    """Return the names of the keys that begin with exactly this prefix. Raises `RequestError`."""
    response = client.get(key_path(widen_prefix(prefix)), {"keys": True}, accept=(200, 404))
    return [key for key in response.json() if key.startswith(prefix)] if response.status == 200 else []


def decode_value(pair: dict[str, Any]) -> bytes:
    return base64.b64decode(pair["Value"] or "")


def read_pairs(client: Client, prefix: str) -> Iterator[dict[str, Any]]:
    """Yield the entries below `prefix` while the response arrives. Raises `RequestError`."""
    text_decoder = codecs.getincrementaldecoder("utf-8")("replace")
    decoder = json.JSONDecoder()
    pending = ""
    has_body = False
    for chunk in client.download(key_path(prefix), {"recurse": True}, accept=(200, 404)):
        text = text_decoder.decode(chunk)
        pending = pending + text
        position = 0
        has_body = True
        while "}" in text and (separators := _SEPARATORS.match(pending, position)):
            try:
                pair, position = decoder.raw_decode(pending, separators.end())
            except ValueError:
                break
            yield pair
        pending = pending[position:]
    if has_body and pending.strip() not in ("]", "[]"):
        raise RequestError(f"unexpected response, not JSON: expected a list of keys, found {pending[:50]!r}")


def decode_pairs(response: Response) -> list[dict[str, Any]]:
    pairs: list[dict[str, Any]] = response.json() if response.status == 200 else []
    return pairs
