"""Selection and writes of many keys. The writes use transactions, which Consul and this agent both accept."""

import base64
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.keys import (
    fits_in_path,
    key_path,
)
from discovery.syntax import base64_text
from discovery.syntax.go_text import clean_text

from .client import error_context

_KNOWN_FIELDS: Final = {"key", "flags", "value", "session", "namespace", "partition", "createindex", "lockindex", "modifyindex"}
_STATUS_CONFLICT: Final = 409
_STATUS_TOO_LARGE: Final = 413
_MAX_OPERATIONS: Final = 64
"""Maximum number of operations in one transaction in Consul 1.8. Later releases allow more."""
_MAX_BODY_BYTES: Final = 512 * 1024
"""Maximum size of a transaction's request, which is the default of `limits.txn_max_req_len`."""


class KeyChange(NamedTuple):
    """New content of a key.

    If `value` is None, the key is deleted. If `if_index` is set, the key changes only if its `ModifyIndex` has that value.
    """

    key: str
    flags: int = 0
    value: bytes | None = None
    if_index: int | None = None


def is_below(key: str, prefix: str) -> bool:
    """Return whether `prefix` selects a key by whole path segments: `app` selects `app` and `app/a`, but not `apple`."""
    return not prefix or key == prefix or key.startswith(prefix if prefix.endswith("/") else f"{prefix}/")


def parse_entries(document: object) -> list[KeyChange]:
    """Return key, flags and value of all entries in the JSON of `kv export`. Raises `ValueError`."""
    if not isinstance(document, list):
        raise ValueError("expected an array")
    return [_parse_entry(number, item) for number, item in enumerate(document)]


def _parse_entry(number: int, item: object) -> KeyChange:
    """Return key, flags and value. As in Go, names match in any letter case, and null changes nothing. Raise `ValueError`."""
    if not isinstance(item, dict):
        raise ValueError(f"entry {number} is not an object")
    fields = dict.fromkeys(map(str.lower, item)) | {name.lower(): value for name, value in item.items() if value is not None}
    for name in (name for name in item if name.lower() not in _KNOWN_FIELDS):
        # Consul ignores unknown fields. That loses data if one of them was meant to be the value or the flags.
        if "value" not in fields or ("flags" not in fields and "flag" in name.lower()):
            raise ValueError(f'entry {number} has the unknown field "{name}"; expected key, flags and value')
    key, flags, value = map(fields.get, ("key", "flags", "value"))
    if not isinstance(key, str) or not key:
        raise ValueError(f"entry {number} has no key")
    if fields.get("namespace") not in (None, "", "default"):
        raise ValueError(f'entry {number} ({key}): namespaces are not supported; remove the field "namespace"')
    if not (flags is None or (type(flags) is int and 0 <= flags < 2**64)) or not isinstance(value, str | None):
        raise ValueError(f"entry {number} ({key}): flags must be digits without quotes, below 2^64, and value base64 text")
    try:
        return KeyChange(clean_text(key), flags or 0, base64_text.decode(value or ""))
    except base64_text.InvalidBase64 as error:
        raise ValueError(f"entry {number} ({key}): the value is not base64: {error}") from None


def write_changes(client: Client, changes: Iterable[KeyChange]) -> Iterator[Sequence[KeyChange]]:
    """Write changes in order, and yield each batch when it is stored. Raises `CommandError` at the first key that fails.

    A change whose `if_index` does not match is skipped, and is in no batch.
    """
    for batch in split_into_batches(changes):
        yield from _write_batch(client, batch)


def split_into_batches(changes: Iterable[KeyChange]) -> Iterator[list[KeyChange]]:
    batch: list[KeyChange] = []
    batch_bytes = 0
    for change in changes:
        size = len(_encode_transaction([change]))
        if batch and (len(batch) == _MAX_OPERATIONS or batch_bytes + size > _MAX_BODY_BYTES):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(change)
        batch_bytes += size
    if batch:
        yield batch


def _encode_transaction(changes: Iterable[KeyChange]) -> bytes:
    return json.dumps([{"KV": build_operation(change)} for change in changes]).encode()


def send_transaction(client: Client, changes: Sequence[KeyChange]) -> None:
    # Saved data may have names that only earlier releases accepted for new keys.
    is_restored = any(change.value is not None and not fits_in_path(change.key) for change in changes)
    client.put("/v1/txn", _encode_transaction(changes), {"restore": is_restored})


def build_operation(change: KeyChange) -> dict[str, object]:
    operation: dict[str, object] = {"Verb": "delete" if change.value is None else "set", "Key": change.key}
    if change.value is not None:
        operation |= {"Flags": change.flags, "Value": base64.b64encode(change.value).decode() or None}
    if change.if_index is not None:
        operation |= {"Verb": "delete-cas" if change.value is None else "cas", "Index": change.if_index}
    return operation


def _write_batch(client: Client, batch: Sequence[KeyChange]) -> Iterator[Sequence[KeyChange]]:
    try:
        send_transaction(client, batch)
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

    This shows which key is rejected, and stores values that are too large for a transaction, which encodes them in base64.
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
            send_transaction(client, [change])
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
