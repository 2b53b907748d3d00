"""Reads and writes of many keys. Writes use transactions, which Consul and this agent both accept."""

import base64
import codecs
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from discovery.api_client.client import Client, RequestError, Response, StatusError
from discovery.model.url_paths import is_clean

from .client import error_context

_STATUS_CONFLICT: Final = 409
_STATUS_TOO_LARGE: Final = 413
_MAX_OPERATIONS: Final = 64
"""Maximum number of operations in one transaction in Consul 1.8. Later releases allow more."""
_MAX_BODY_BYTES: Final = 512 * 1024
"""Maximum size of a transaction's request, which is the default of `limits.txn_max_req_len`."""
_SEPARATORS: Final = re.compile(r"[\s\[,]*")


class KeyChange(NamedTuple):
    """New content of a key.

    If `value` is None, the key is deleted. If `if_index` is set, the key changes only if its `ModifyIndex` has that value.
    """

    key: str
    flags: int = 0
    value: bytes | None = None
    if_index: int | None = None


def key_path(key: str) -> str:
    return f"/v1/kv/{key}"


def fits_in_path(key: str) -> bool:
    """Return whether a URL path can name this key or prefix. Only transactions and lists reach other keys, such as `a//b`."""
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
    text_decoder, decoder = codecs.getincrementaldecoder("utf-8")("replace"), json.JSONDecoder()
    pending, has_body = "", False
    for chunk in client.download(key_path(prefix), {"recurse": True}, accept=(200, 404)):
        text = text_decoder.decode(chunk)
        pending, position, has_body = pending + text, 0, True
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


def write_changes(client: Client, changes: Iterable[KeyChange]) -> Iterator[Sequence[KeyChange]]:
    """Write changes in order, and yield each batch when it is stored. Raises `CommandError` at the first key that fails.

    A change whose `if_index` does not match is skipped, and is in no batch.
    """
    for batch in _split_into_batches(changes):
        yield from _write_batch(client, batch)


def _split_into_batches(changes: Iterable[KeyChange]) -> Iterator[list[KeyChange]]:
    batch: list[KeyChange] = []
    batch_bytes = 0
    for change in changes:
        size = len(_encode_transaction([change]))
        if batch and (len(batch) == _MAX_OPERATIONS or batch_bytes + size > _MAX_BODY_BYTES):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(change)
        batch_bytes += size
    if batch:
        yield batch


def _encode_transaction(changes: Iterable[KeyChange]) -> bytes:
    return json.dumps([{"KV": _build_operation(change)} for change in changes]).encode()


def _build_operation(change: KeyChange) -> dict[str, object]:
    operation: dict[str, object] = {"Verb": "delete" if change.value is None else "set", "Key": change.key}
    if change.value is not None:
        operation |= {"Flags": change.flags, "Value": base64.b64encode(change.value).decode() or None}
    if change.if_index is not None:
        operation |= {"Verb": "delete-cas" if change.value is None else "cas", "Index": change.if_index}
    return operation


def _write_batch(client: Client, batch: Sequence[KeyChange]) -> Iterator[Sequence[KeyChange]]:
    try:
        client.put("/v1/txn", _encode_transaction(batch))
    except RequestError as error:
        if len(batch) > 1 and isinstance(error, StatusError) and error.status == _STATUS_TOO_LARGE:
            middle = len(batch) // 2
            yield from _write_batch(client, batch[:middle])
            yield from _write_batch(client, batch[middle:])
        else:
            yield from _write_separately(client, batch)
    else:
        yield batch


def _write_separately(client: Client, batch: Sequence[KeyChange]) -> Iterator[Sequence[KeyChange]]:
    """Write each key with its own request, instead of in a transaction.

    This shows which key is refused, and stores values that are too large for a transaction, which encodes them in base64.
    """
    for change in batch:
        with error_context(f"Error! Failed writing data for key {change.key}"):
            is_stored = write_change(client, change)
        if is_stored:
            yield [change]


def write_change(client: Client, change: KeyChange) -> bool:
    """Write or delete the key with exactly this name. Return False if `if_index` does not match. Raises `RequestError`."""
    if not fits_in_path(change.key):
        try:
            client.put("/v1/txn", _encode_transaction([change]))
        except StatusError as error:
            # A missing permission has the same status.
            if error.status == _STATUS_CONFLICT and json.loads(error.text)["Errors"][0]["What"].endswith("index is stale"):
                return False
            raise
        return True
    if change.value is None:
        response = client.delete(key_path(change.key), params={"cas": change.if_index})
    else:
        response = client.put(key_path(change.key), change.value, {"flags": change.flags or None, "cas": change.if_index})
    return change.if_index is None or bool(response.json())
