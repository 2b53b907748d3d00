"""Keys. A file in `kv/` is the value of one key. `kv.json`, in the format of `kv export`, has those that need more than that."""

from collections.abc import Iterable, Iterator, Sequence
from http import HTTPStatus
from typing import Final

from discovery.api_client.client import Client, StatusError
from discovery.api_client.keys import decode_value, read_exact_key, widen_prefix
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest
from discovery.cli.bulk_keys import (
    KeyChange,
    build_operation,
    is_below,
    parse_entries,
    send_transaction,
    split_into_batches,
    write_change,
)
from discovery.cli.complete_reads import read_all_pairs
from discovery.features.apply.cluster import Cluster
from discovery.features.apply.plan import Change, Document, Stage, Stored
from discovery.http.endpoints.txn import MAX_OPERATIONS
from discovery.model.semaphores import SEMAPHORE_FLAGS
from discovery.model.settings.sections import Limits
from discovery.syntax.user_files import decode_json

from .base import Conflict, Kind, translate_conflict, warn

KEY_LIST: Final = "kv.json"
_DEFAULT_MAX_BYTES: Final = Limits().kv_max_value_size
_IMPOSSIBLE_INDEX: Final = 2**63 - 1


class Keys(Kind):
    name = "kv"
    noun = "key"

    def identify(self, document: Document) -> str:
        return self.get_name(document)

    def is_owned(self, name: str, patterns: Sequence[str]) -> bool:
        return any(is_below(name, prefix.removeprefix("/")) for prefix in patterns)

    def rank(self, _change: Change, /) -> tuple[int, ...]:
        return (Stage.KEYS,)

    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        if file == KEY_LIST:
            return [_build_document(each.key, each.flags, each.value or b"") for each in parse_entries(decode_json(file, data))]
        return [_build_document(file.partition("/")[2], 0, data)]

    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        if "\0" in change.name:
            raise InvalidRequest("the name of a key must not contain NUL")
        if is_preview and _is_large(change):
            warn(change.file, f'the value of "{change.name}" is larger than the default of limits.kv_max_value_size')

    def read(self, cluster: Cluster, patterns: Sequence[str], /) -> Iterator[Stored]:
        for prefix in (each.removeprefix("/") for each in patterns):
            is_tree = prefix[-1:] in ("", "/")
            # A list of `app` would include `apple`, which the token may not be allowed to read.
            pairs = [] if is_tree else [read_exact_key(cluster.client, prefix)[0]]
            pairs += read_all_pairs(cluster.client, widen_prefix(prefix if is_tree else f"{prefix}/"))
            for pair in filter(None, pairs):
                is_locked = pair.get("Session") or pair["Flags"] == SEMAPHORE_FLAGS
                document = _build_document(pair["Key"], pair["Flags"], decode_value(pair))
                yield Stored(document, pair["ModifyIndex"], protection="a lock uses it" if is_locked else "")

    def write(self, cluster: Cluster, old: Stored | None, new: Document | None, /) -> None:
        # Unlike a transaction, which uses base64, this request can carry a value of the maximum size.
        if not write_change(cluster.client, _convert(old, new)):
            raise Conflict

    def require_sizes(self, cluster: Cluster, changes: Sequence[Change]) -> None:
        """Raise `RequestError` if a value exceeds the agent's limit. The trial cannot change a key, because of its index."""
        for change in filter(_is_large, changes):
            write_change(cluster.client, _convert(change.old, change.new)._replace(if_index=_IMPOSSIBLE_INDEX))

    def split(self, cluster: Cluster, changes: Sequence[Change]) -> Iterator[Sequence[Change]]:
        """Yield the changes of each transaction. There is only one if the cluster accepts it. Raises `RequestError`."""
        keys = [_convert(change.old, change.new) for change in changes]
        if _fits(cluster.client, keys):
            yield changes
            return
        sizes = list(map(len, split_into_batches(keys)))
        start = 0
        for size in sizes if len(sizes) > 1 else (len(keys) // 2, len(keys) - len(keys) // 2):
            yield from self.split(cluster, changes[start : start + size])
            start += size

    def execute_together(self, cluster: Cluster, changes: Sequence[Change]) -> None:
        """Make all changes or none. Raises `RequestError` and `Conflict`."""
        if len(changes) == 1:
            self.write(cluster, changes[0].old, changes[0].new)
            return
        with translate_conflict():
            send_transaction(cluster.client, [_convert(change.old, change.new) for change in changes])


def _build_document(key: str, flags: int, value: bytes) -> Document:
    return {"Name": key, "Flags": flags, "Value": value}


def _convert(old: Stored | None, new: Document | None) -> KeyChange:
    if new is not None:
        return KeyChange(new["Name"], new["Flags"], new["Value"], old.modify_index if old else 0)
    assert old is not None
    return KeyChange(old.document["Name"], if_index=old.modify_index)


def _is_large(change: Change) -> bool:
    return change.new is not None and len(change.new["Value"]) > _DEFAULT_MAX_BYTES


def _fits(client: Client, keys: Sequence[KeyChange]) -> bool:
    """Return whether the cluster accepts keys in one transaction. Its limits vary, so try one that only reads them."""
    if len(keys) == 1:
        return True
    if len(keys) > MAX_OPERATIONS:
        return False
    operations = [build_operation(key) | {"Verb": "check-index" if key.value is None else "get"} for key in keys]
    try:
        client.put("/v1/txn", [{"KV": operation} for operation in operations])
    except StatusError as error:
        if error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE or error.kind is ErrorKind.ACROSS_KEY_GROUPS:
            return False
        # A key that does not exist yet fails the read, and `allow_write_http_from` rejects even this request of a dry run.
        if error.status not in (HTTPStatus.CONFLICT, HTTPStatus.FORBIDDEN):
            raise
    return True
