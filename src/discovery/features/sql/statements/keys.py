"""Requests to the KV store, and their errors as SQLSTATEs."""

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.keys import (
    decode_pairs,
    decode_value,
    fits_in_path,
    key_path,
    list_exact_prefix,
    read_pairs,
    widen_prefix,
)
from discovery.base.error_kinds import REFUSAL_KINDS, UNKNOWN_TOKEN_KINDS, ErrorKind
from discovery.base.error_texts import find_kind
from discovery.base.errors import is_client_status

from ..errors import SqlError, State

_MAX_PREFIX_LENGTH: Final = 512
"""A prefix is a part of the URL, whose length is limited."""
_NOT_APPLIED: Final = (ErrorKind.NO_LEADER, ErrorKind.NO_SERVERS, ErrorKind.NO_PATH_TO_DATACENTER)
SPLIT_HINT: Final = "Nothing has changed. Change fewer or smaller keys per statement."


class Entry(NamedTuple):
    key: str
    data: bytes = b""
    flags: int = 0
    session: str | None = None
    lock_index: int = 0
    create_index: int | None = None
    modify_index: int | None = None
    """None until the entry is stored, like `create_index`."""

    @property
    def value(self) -> str | None:
        """Data as text. None if it is not UTF-8, or has a NUL, which PostgreSQL's `text` cannot contain."""
        try:
            return None if b"\0" in self.data else self.data.decode()
        except UnicodeDecodeError:
            return None

    @property
    def size(self) -> int:
        return len(self.data)


class Conflict(SqlError):
    """Transaction that was not applied because another client has changed one of its keys."""

    def __init__(self, key: str) -> None:
        message = f'could not serialize access due to concurrent update of key "{key}"'
        super().__init__(State.SERIALIZATION_FAILURE, message, "Nothing has changed. Repeat the transaction.")


def read_prefix(client: Client, prefix: str) -> Iterator[Entry]:
    """Yield the readable entries with a prefix while they arrive. Raises `SqlError`."""
    try:
        for pair in read_pairs(client, widen_prefix(prefix[:_MAX_PREFIX_LENGTH])):
            if pair["Key"].startswith(prefix):
                yield _decode(pair)
    except RequestError as error:
        raise _translate(error) from None


def read_names(client: Client, prefix: str) -> list[str]:
    """Return the readable keys with a prefix, without downloading their values. Raises `SqlError`."""
    try:
        return [key for key in list_exact_prefix(client, prefix[:_MAX_PREFIX_LENGTH]) if key.startswith(prefix)]
    except RequestError as error:
        raise _translate(error) from None


def read_keys(client: Client, keys: Sequence[str]) -> list[Entry]:
    """Return the entries of those keys that exist and are readable. Raises `SqlError`."""
    try:
        return [_decode(pair) for pair in _read_batch(client, [key for key in keys if key]) if pair["ModifyIndex"]]
    except RequestError as error:
        raise _translate(error) from None


def _read_batch(client: Client, keys: Sequence[str]) -> list[dict[str, Any]]:
    """Read keys at one moment, if the agent accepts this transaction from this client."""
    operations = [{"KV": {"Verb": "get-or-empty", "Key": key}} for key in keys]
    try:
        return [result["KV"] for result in client.put("/v1/txn", operations, {"stale": client.stale}).json()["Results"] or ()]
    except StatusError as error:
        # `allow_write_http_from` rejects every PUT, even one that only reads.
        is_put_refused = error.status == HTTPStatus.FORBIDDEN and error.kind not in UNKNOWN_TOKEN_KINDS
        if not is_put_refused and error.kind is not ErrorKind.ACROSS_KEY_GROUPS:
            raise
    pairs = []
    for key in keys:
        if fits_in_path(key):
            pairs += decode_pairs(client.get(key_path(key), accept=(200, 403, 404)))
        else:
            pairs += [pair for pair in read_pairs(client, widen_prefix(key)) if pair["Key"] == key]
    return pairs


def _decode(pair: dict[str, Any]) -> Entry:
    session = pair.get("Session") or None
    return Entry(
        pair["Key"], decode_value(pair), pair["Flags"], session, pair["LockIndex"], pair["CreateIndex"], pair["ModifyIndex"]
    )


def is_only_checked(old: Entry | None, new: Entry | None) -> bool:
    """Return whether a write is left out, because its only effect would be to reset the lock index of a released key."""
    if old is None or new is None or old.session or not old.lock_index:
        return False
    return (old.data, old.flags) == (new.data, new.flags)


def write_changes(client: Client, changes: Mapping[str, Entry | None], old: Mapping[str, Entry]) -> None:
    """Store all changes or none. None deletes a key. Raises `Conflict` if a key differs from `old`, and other `SqlError`s."""
    operations: list[dict[str, Any]] = []
    for key, entry in changes.items():
        index = old[key].modify_index if key in old else 0
        check = {"Verb": "check-index", "Key": key, "Index": index}
        if is_only_checked(old.get(key), entry):
            operations.append(check)
        elif entry is not None:
            write = {"Key": key, "Value": base64.b64encode(entry.data).decode(), "Flags": entry.flags}
            if entry.session:
                # `cas` would reset the lock index, which the holder may use for fencing.
                operations += [check, {"Verb": "lock", "Session": entry.session, **write}]
            else:
                operations.append({"Verb": "cas", "Index": index, **write})
        elif index:
            # `delete-cas` succeeds for a missing key, so two clients could both take one row with `DELETE … RETURNING`.
            operations += [check, {"Verb": "delete", "Key": key}]
        else:
            operations.append({"Verb": "check-not-exists", "Key": key})
    try:
        client.put("/v1/txn", [{"KV": operation} for operation in operations])
    except RequestError as error:
        if isinstance(error, StatusError) and error.status == HTTPStatus.CONFLICT:
            raise _translate_refusal(json.loads(error.text)["Errors"], operations) from None
        if _is_refused(error):
            raise _translate(error) from None
        message = f"the transaction may or may not have been stored: {error}"
        raise SqlError(State.TRANSACTION_RESOLUTION_UNKNOWN, message, "Read the keys before you repeat it.") from None


def _is_refused(error: RequestError) -> bool:
    """Return whether a failed write has certainly not been applied."""
    if not isinstance(error, StatusError):
        return False
    return is_client_status(error.status) or error.kind in _NOT_APPLIED


def _translate_refusal(errors: Sequence[Mapping[str, Any]], operations: Sequence[Mapping[str, Any]]) -> SqlError:
    for error in errors:
        if find_kind(error["What"]) in REFUSAL_KINDS:
            return SqlError(State.INSUFFICIENT_PRIVILEGE, error["What"])
    return Conflict(operations[errors[0]["OpIndex"]]["Key"])


def _translate(error: RequestError) -> SqlError:
    if isinstance(error, StatusError):
        match error.status:
            case HTTPStatus.BAD_REQUEST if error.kind is ErrorKind.ACROSS_KEY_GROUPS:
                hint = "Nothing has changed. Change the keys of each ranged prefix in a transaction of their own."
                return SqlError(State.FEATURE_NOT_SUPPORTED, error.text, hint)
            case HTTPStatus.BAD_REQUEST:
                return SqlError(State.INVALID_PARAMETER_VALUE, error.text)
            case HTTPStatus.FORBIDDEN:
                return SqlError(State.INSUFFICIENT_PRIVILEGE, error.text)
            case HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                return SqlError(State.PROGRAM_LIMIT_EXCEEDED, error.text, SPLIT_HINT)
    return SqlError(State.SYSTEM_ERROR, f"the KV store is not available: {error}", "Nothing has changed. Try again later.")
