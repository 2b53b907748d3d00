"""Access rules for keys, and for markers: reserved keys that tell an agent to remove one of its services.

A marker has the effect of a deregistration (`model.deregister_everywhere`). So writing it needs the permission to deregister the
service, and no permission for keys. Nothing but markers can be stored under the reserved keys.

A key such as `app//prod/db` needs the permission for `app/prod/db` too. While it exists, clients that double a slash by mistake
read it instead of `app/prod/db`, so a token that is denied `app/prod/` must not be able to create it.
"""

from collections.abc import Sequence
from itertools import takewhile
from operator import eq
from typing import Final

from discovery.acl.identity import PermissionDenied
from discovery.acl.permissions import KEY, NODE, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.structs import replace
from discovery.model.deregister_everywhere import build_limited_value, build_marker_prefix, has_marker_value, parse_marker_key
from discovery.model.records import DirEntry
from discovery.model.rpc import requests as r
from discovery.state.store import StateStore
from discovery.syntax.go_text import go_quote
from discovery.syntax.url_paths import clean_key
from discovery.tasks import in_batches, runtime

from .call import READ, WRITE, Call, select_with_store
from .catalog_writes import require_deregistration, require_on_node

_DELETIONS: Final = ("delete", "delete-cas")
_MAX_UNKNOWN_ID_LENGTH: Final = 256
"""Maximum length of the service ID in a deregistration marker for an instance that is not in the catalog."""
_MAX_CLOCK_ERROR_SECONDS: Final = 3600
_KEYS_FOR_ONE_CHECK: Final = range(4, 16_384)
"""Numbers of keys for which `sees_common_prefix` pays. It visits all rules of the token, and all keys without a pause."""


def sees_key(store: StateStore, call: Call[object], key: str) -> bool:
    return call.allows(KEY, READ, key) or _owns_marker(store, call, key)


def sees_common_prefix(call: Call[object], keys: Sequence[str]) -> bool:
    """Return whether one check shows that the token may read everything that begins with one of `keys`.

    If it does not, the caller must check each key. Report mode always needs that, because it records each permission.
    """
    authorizer = call.identity.authorizer
    if len(keys) not in _KEYS_FOR_ONE_CHECK or authorizer.actual is not authorizer:
        return False
    first = min(keys)
    length = sum(takewhile(bool, map(eq, first, max(keys))))
    return authorizer.allows_tree(READ, first[:length])


def _owns_marker(store: StateStore, call: Call[object], key: str) -> bool:
    """Return whether `key` is a deregistration marker for a node that the token may write.

    Other tokens must not see the marker, because its key contains the ID of one of the node's services.
    """
    marker = _parse_marker(store, call, key)
    return marker is not None and call.allows(NODE, WRITE, marker[0])


def _parse_marker(store: StateStore, call: Call[object], key: str) -> tuple[str, str] | None:
    """Return the node and the service id that a deregistration marker's key names, or None for an ordinary key.

    For the prefix that all markers of a node share, the service id is empty.
    """
    marker = parse_marker_key(key)
    node = store.catalog.find_node(marker[0]) if marker is not None else None
    return marker if marker is None or node is None else (node.node, marker[1])


def sees_entry(store: StateStore, call: Call[object], entry: DirEntry) -> bool:
    return sees_key(store, call, entry.key)


def require_key_read(store: StateStore, call: Call[object], key: str) -> None:
    if not sees_key(store, call, key):
        call.refuse(KEY, READ, key)


def require_key_write(
    store: StateStore, call: Call[object], verb: str, entry: DirEntry, *, is_in_transaction: bool = False
) -> None:
    """Raise `PermissionDenied` unless the token may execute the operation `verb` on a key."""
    marker = parse_marker_key(entry.key)
    if marker is None:
        call.require(KEY, WRITE, entry.key)
        if (cleaned := clean_key(entry.key)) != entry.key:
            call.require(KEY, WRITE, cleaned)
        return
    if not _owns_marker(store, call, entry.key):
        require_deregistration(store, call, *marker)
    # `limit_marker` does not apply to transactions.
    is_allowed = verb in ("set", "cas") and _is_valid_marker(store, call, entry, *marker)
    if verb not in _DELETIONS and not (is_allowed and not (is_in_transaction and _find_limit(store, call, entry))):
        raise PermissionDenied(
            "Permission denied: this key is reserved for a marker of /v1/catalog/deregister-everywhere. Choose another key. "
            "If you have used that endpoint, check the service ID and the clock of the agent."
        )


def _is_valid_marker(store: StateStore, call: Call[object], entry: DirEntry, node: str, service_id: str) -> bool:
    return (
        has_marker_value(entry)
        and entry.key.startswith(build_marker_prefix(node))
        and entry.flags / 1000 <= runtime.time() + _MAX_CLOCK_ERROR_SECONDS
        and (0 < len(service_id) <= _MAX_UNKNOWN_ID_LENGTH or store.catalog.find_service(node, service_id) is not None)
    )


def _find_limit(store: StateStore, call: Call[object], entry: DirEntry) -> str:
    """Return the name of the only service that the deregistration marker `entry` may remove.

    Return an empty string if there is no such limit, for example because the token may write the node or `entry` is not a marker.
    """
    marker = _parse_marker(store, call, entry.key)
    service = store.catalog.find_service(*marker) if marker and not call.allows(NODE, WRITE, marker[0]) else None
    return service.service if service is not None else ""


def require_tree_write(store: StateStore, call: Call[object], prefix: str) -> None:
    """Require write access to all keys that can exist under `prefix`."""
    marker = parse_marker_key(prefix)
    if marker is not None:
        if not _owns_marker(store, call, prefix):
            require_on_node(store, call, NODE, WRITE, marker[0])
    elif not call.identity.authorizer.allows_tree(WRITE, prefix):
        call.refuse(KEY, WRITE, prefix, is_prefix=True)


def require_list(store: StateStore, call: Call[object], prefix: str) -> None:
    """Require the `list` permission for a key prefix, if `enable_key_list_policy` is set."""
    if call.requires_key_list and not call.allows(KEY, Access.LIST, prefix) and not _owns_marker(store, call, prefix):
        call.refuse(KEY, Access.LIST, prefix)


# --- Rules of the methods ---------------------------------------------------------------------------------------------


def check_get(store: StateStore, call: Call[r.KeyRequest]) -> None:
    """Raise `PermissionDenied` unless the token may read the key, under both spellings if it is stored and unclean."""
    key = call.request.key
    cleaned = clean_key(key)
    is_stored_unclean = cleaned != key and key in store.kv.rows and parse_marker_key(key) is None
    # After an ordinary denial, the agent redirects to the clean key, whose value the caller would take for this one's.
    if is_stored_unclean and call.allows(KEY, READ, key) != call.allows(KEY, READ, cleaned):
        raise PermissionDenied(
            f"Permission denied: the key {go_quote(key)} needs 'key:read' on both that name and {go_quote(cleaned)}",
            kind=ErrorKind.UNCLEAN_KEY_DENIED,
        )
    require_key_read(store, call, key)


def check_apply(store: StateStore, call: Call[r.KVSRequest]) -> None:
    request = call.request
    if request.op == "delete-tree":
        require_tree_write(store, call, request.dir_ent.key)
    else:
        require_key_write(store, call, request.op, request.dir_ent)


def limit_marker(store: StateStore, call: Call[r.KVSRequest]) -> r.KVSRequest:
    """Return the request to execute. If it writes a deregistration marker, add the service name that the token may remove.

    A marker tells an agent to remove the service with a certain ID. On the agent, that ID may belong to a service with a
    different name, for which the token has no permission. The added name keeps the agent from removing that service.
    """
    request = call.request
    service = _find_limit(store, call, request.dir_ent)
    return replace(request, dir_ent=replace(request.dir_ent, value=build_limited_value(service))) if service else request


def check_list(store: StateStore, call: Call[r.KeyRequest]) -> None:
    require_list(store, call, call.request.key)


def check_list_keys(store: StateStore, call: Call[r.KeyListRequest]) -> None:
    require_list(store, call, call.request.prefix)


def may_hide_below(call: Call[object], prefix: str) -> bool | None:
    """Return whether the token's rules could hide keys under `prefix` (see `Rule.may_hide`)."""
    return not call.identity.authorizer.allows_tree(READ, prefix) if prefix else None


async def filter_entries(call: Call[object], reply: r.IndexedDirEntries) -> r.IndexedDirEntries:
    if not reply.entries or call.identity.authorizer.allows_all(KEY, READ):
        return reply
    if sees_common_prefix(call, [entry.key for entry in reply.entries[: _KEYS_FOR_ONE_CHECK.stop]]):
        return reply
    visible = await select_with_store(call, reply.entries, sees_entry)
    return reply if len(visible) == len(reply.entries) else call.mark_filtered(replace(reply, entries=visible or None))


def prepare_list_keys(_store: StateStore, call: Call[r.KeyListRequest]) -> r.KeyListRequest:
    """Return the request without its separator, unless the token may read all keys.

    The filter needs the whole keys, because a token sees a directory only if it may read a key in that directory.
    """
    request = call.request
    if not request.seperator or call.identity.authorizer.allows_all(KEY, READ):
        return request
    return replace(request, seperator="")


async def filter_keys(call: Call[r.KeyListRequest], reply: r.IndexedKeyList) -> r.IndexedKeyList:
    request = call.request
    if not reply.keys or call.identity.authorizer.allows_all(KEY, READ):
        return reply
    visible = reply.keys if sees_common_prefix(call, reply.keys) else await select_with_store(call, reply.keys, sees_key)
    is_complete = len(visible) == len(reply.keys)
    if request.seperator:
        visible = await _cut_keys(visible, request.prefix, request.seperator)
        if is_complete:
            return replace(reply, keys=visible)
    return reply if is_complete else call.mark_filtered(replace(reply, keys=visible or None))


async def _cut_keys(keys: list[str], prefix: str, separator: str) -> list[str]:
    """Cut each key after the first separator that follows the prefix. Return each result once, as the store does."""
    found: dict[str, None] = {}
    async for batch in in_batches(keys):
        for key in batch:
            position = key.find(separator, len(prefix))
            found[key if position < 0 else key[: position + len(separator)]] = None
    return list(found)
