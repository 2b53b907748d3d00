"""Size limits for each text, list and map in a request. docs/reference/limits.md lists them.

A limit for the whole request is not enough, because the server multiplies some fields with others. It processes the name of a
node with each of the node's checks, and the tags of a query with each instance. A request of 500 KB could have a node name of 250
KB and 5,000 checks, and so cause more than a gigabyte of work.

The rule: every field has its own limit. By default a text may have `MAX_TEXT` characters, a list or map `MAX_ITEMS` elements, and
all texts in one list or map together `MAX_JOINED_TEXT` characters. The tables below name the exceptions. So a new field is
limited without any further code, unless it has the name of an exception. `tests/unit/validation/test_sizes.py` detects that case.

For example, a registration has a service tag of 5,000 characters:

1. `is_small` encodes the whole request. Most requests have at most 4,096 bytes, cannot exceed any limit, and need no further
   check. This request is larger.
2. `find_excess` visits its fields, skips the small ones, and descends into `Service`.
3. `Tags` has a text above `MAX_TEXT`. The request is rejected with status 413, and the error names `Service.Tags`.

The limits apply only to requests, before they enter the log. The log and snapshots may contain larger objects from earlier
releases, and all servers must still apply them. `server/execution/sizes.py` has the limits that depend on the stored data.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from discovery.base.errors import TooLarge
from discovery.base.limits import MAX_ELEMENTS

MAX_TEXT: Final = 4096
"""Maximum number of characters in a name, an ID, an address, a tag, or another short text."""
MAX_LOOKUP_TEXT: Final = 65_536
"""Maximum number of characters in a text of a request that only reads or deletes. Every name that fits into a URL is allowed."""
MAX_ITEMS: Final = 4096
"""Maximum number of elements in a list or map."""
MAX_JOINED_TEXT: Final = 131_072
"""Maximum total number of characters of all texts in one list or map, such as the tags of a service."""
MAX_REPEATED_BYTES: Final = 32 << 20
"""Maximum number of bytes that one request may cause by repeating data, such as a node's data in each of its instances."""
FREE_COPIES: Final = 16
"""Number of checks of an instance, or of a service's instances on one node, that do not count towards `MAX_COPIED_BYTES`.

So the limit never applies to a service only because it has many instances.
"""
MAX_COPIED_BYTES: Final = 64 << 20
"""Maximum bytes that one service may repeat in total: its tags in its checks, or the data of its nodes in its instances."""
FREE_NODE_BYTES: Final = 16_384
"""Bytes of a node and its checks that do not count as repeated in the node's instances.

The exemption lets a usual node have any number of instances.
"""

_TEXT_LIMITS: Final = {
    # An agent derives these from the ID or the name of a service.
    **dict.fromkeys(("HealthCheck.check_id", "HealthCheck.name"), 2 * MAX_TEXT),
    **dict.fromkeys(("token", "switched_by", "bearer_token", "code", "csr", "http", "header", "args", "script_args"), 65_536),
    "peering_token": 65_536,
    **dict.fromkeys(("key", "prefix", "key_prefix", "prefixes", "fold_below", "start", "cursor"), 1 << 20),
}
_ITEM_LIMITS: Final = {
    # The HTTP API has a lower limit, which some operations do not count towards.
    "ops": 256,
    # Each name returns all its intentions.
    "IntentionQueryMatch.entries": 256,
    # An agent stores each check in a file of its own.
    "ServiceSpec.checks": 256,
    **dict.fromkeys(("RegisterRequest.checks", "registrations"), MAX_ELEMENTS),
}
_UNLIMITED: Final = frozenset({
    # Free texts that are only copied.
    "output", "notes", "reason", "error", "body", "description", "json_format", "text_format",
    # Texts and documents whose parsers have their own limits.
    "filter", "selector", "rules", "config", "entry", "arguments", "sidecar_service", "permissions", "CaConfiguration.state",
    # Lists that servers send, and that are only looked up.
    "accessor_ids", "policy_ids", "role_ids", "kept",
})  # fmt: skip
"""Fields without a limit of their own. Only the size of the whole request limits them.

In this set and the two tables above, a key is a field name, or `Type.field` for the field of a single type.
"""

_SMALL_BYTES: Final = min(MAX_TEXT, MAX_ITEMS)
_ITEMS_PER_STEP: Final = 64
_encoder: Final = msgspec.msgpack.Encoder(enc_hook=repr)


class Excess(NamedTuple):
    """Field above its limit. `value` is the content of the whole field."""

    value: object
    error: str


def measure_bytes(value: object) -> int:
    """Return the approximate size of a value in bytes, by encoding it. This is much faster than visiting each field in Python."""
    try:
        return len(_encoder.encode(value))
    except ValueError, OverflowError:
        return len(repr(value))


def is_small(value: object) -> bool:
    """Return whether a value is too small to exceed any limit."""
    return measure_bytes(value) <= _SMALL_BYTES


def _are_small(values: list[object]) -> bool:
    """Return whether `is_small` holds for all values. Every transaction needs this, so it avoids a Python call per value."""
    try:
        return max(map(len, map(_encoder.encode, values))) <= _SMALL_BYTES
    except ValueError, OverflowError:
        return False


def require_sizes(record: msgspec.Struct) -> None:
    """Raise `TooLarge` if a field of a record exceeds its limit."""
    if error := describe_excess(record):
        raise TooLarge(error)


def describe_excess(record: msgspec.Struct) -> str:
    """Return the error for the first field of a record that exceeds its limit, or an empty text."""
    return "" if is_small(record) else next((excess.error for excess in find_excess(record) if excess), "")


def find_excess(record: msgspec.Struct, max_text: int = MAX_TEXT, path: str = "") -> Iterator[Excess | None]:
    """Yield an `Excess` for each field that exceeds its limit, including the fields of nested records.

    While it walks a long list, the generator also yields None, so that the caller can pause for the event loop.
    """
    kind = type(record).__name__
    for field, encoded_name in zip(record.__struct_fields__, record.__struct_encode_fields__, strict=True):
        value = getattr(record, field)
        if not value or field in _UNLIMITED or f"{kind}.{field}" in _UNLIMITED or is_small(value):
            continue
        name = path + encoded_name
        if isinstance(value, msgspec.Struct):
            yield from find_excess(value, max_text, f"{name}.")
            continue
        text_limit = max(max_text, _TEXT_LIMITS.get(f"{kind}.{field}") or _TEXT_LIMITS.get(field, 0))
        item_limit = _ITEM_LIMITS.get(f"{kind}.{field}") or _ITEM_LIMITS.get(field, MAX_ITEMS)
        if problem := _describe_excess(value, text_limit, item_limit):
            yield Excess(value, f"Field {name} is too large: it has {problem}")
        elif _has_records(value):
            for start in range(0, len(value), _ITEMS_PER_STEP):
                items = value[start : start + _ITEMS_PER_STEP]
                for position, item in enumerate(() if _are_small(items) else items, start):
                    if not is_small(item):
                        yield from find_excess(item, max_text, f"{name}[{position}].")
                    yield None
                yield None


def _has_records(value: object) -> bool:
    return isinstance(value, list) and isinstance(value[0], msgspec.Struct)


def _describe_excess(value: object, text_limit: int, item_limit: int) -> str:
    """Return a description of the limit that a text, list or map exceeds, or an empty text if it exceeds none."""
    if isinstance(value, str):
        return f"{len(value)} characters, and the limit is {text_limit}" if len(value) > text_limit else ""
    if not isinstance(value, list | tuple | dict):
        return ""
    if len(value) > item_limit:
        return f"{len(value)} elements, and the limit is {item_limit}"
    lengths = [] if _has_records(value) else [len(text) for text in _list_texts(value)]
    if max(lengths, default=0) > text_limit:
        return f"a text of {max(lengths)} characters, and the limit is {text_limit}"
    joined_limit = max(text_limit, MAX_JOINED_TEXT)
    return f"{sum(lengths)} characters in all, and the limit is {joined_limit}" if sum(lengths) > joined_limit else ""


def _list_texts(value: object) -> Iterator[str]:
    """Yield the texts of a list or map."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield key
            yield from _list_texts(msgspec.structs.astuple(item) if isinstance(item, msgspec.Struct) else item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _list_texts(item)
