"""Lookup of the group that should execute a request, based on a range table that may be stale."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, Final

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest
from discovery.features.ranges.schema import RangeTable
from discovery.features.ranges.schema.spans import (
    MAIN,
    Ownership,
    Span,
    is_within_key_group,
    join_spans,
    key_group,
    subtract_span,
)
from discovery.model.feature import KeyRead
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import TREE_VERBS, TxnKVOp, TxnOp
from discovery.syntax.go_text import go_quote

ROUTED_METHODS: Final = (
    methods.KVS_GET, methods.KVS_LIST, methods.KVS_LIST_KEYS, methods.KVS_APPLY, methods.TXN_APPLY, methods.TXN_READ,
)  # fmt: skip


class Routes:
    """Map from keys to their owners according to `table`. With `after_moves`, moves in progress are treated as finished."""

    def __init__(self, table: RangeTable, *, after_moves: bool = False) -> None:
        self.table = table
        spans: dict[int, tuple[Span, ...]] = {each.id: (each.span,) for each in table.ranges if each.span and not each.phase}
        for move in table.moves if after_moves else ():
            spans[move.source] = subtract_span(spans.get(move.source, ()), move.span)
            spans[move.target] = join_spans((*spans.get(move.target, ()), move.span))
        self._ranges = sorted((span, group) for group, owned in spans.items() if group != MAIN for span in owned)
        self._starts = [span.start for span, _ in self._ranges]

    def find_owner(self, key: str) -> int:
        """Return the id of the group that owns a key."""
        position = bisect_right(self._starts, key)
        if not position:
            return MAIN
        span, group = self._ranges[position - 1]
        return group if key < span.end else MAIN

    def find_owners(self, prefix: str) -> dict[int, Ownership]:
        """Return what each group owns under a prefix. The ranges come first, in key order, followed by the main group."""
        parts = {group: part for span, group in self._ranges if (part := span.under(prefix))}
        owners = {group: Ownership(False, (part,)) for group, part in parts.items()}
        ranged = join_spans(parts.values())
        if not any(span.covers(prefix) for span in ranged):
            owners[MAIN] = Ownership(True, ranged)
        return owners

    def find_group(self, method: Method[Any, Any], request: Any) -> int | None:
        """Return the group that executes a request for one of `ROUTED_METHODS`, or None if it spans several groups.

        Raises `InvalidRequest` for a transaction across key groups.
        """
        if method in (methods.TXN_APPLY, methods.TXN_READ):
            return self._find_group_of_transaction(request.ops)
        if method == methods.KVS_GET or (method == methods.KVS_APPLY and request.op != "delete-tree"):
            return self.find_owner(get_key(method, request))
        owners = self.find_owners(get_key(method, request))
        return next(iter(owners)) if len(owners) == 1 else None

    def find_reader(self, read: KeyRead, request: Any) -> int | None:
        """Return the group that executes a `KeyRead` request, or None if it goes to every group from `find_owners`."""
        prefix = read.get_prefix(request)
        # If `max_index` is set, a follower has already split the request and is forwarding the main group's part.
        if prefix is None or (read.is_feed and (request.max_index or not self.table.find_prefix(prefix))):
            return MAIN
        if read.merge is None:
            return self.find_owner(prefix)
        owners = self.find_owners(prefix)
        return next(iter(owners)) if len(owners) == 1 else None

    def describe(self, group: int) -> str:
        """Return a group's name for error messages.

        It omits the boundaries, because the caller may not be allowed to see those keys.
        """
        return "the main group" if group == MAIN else f"range {group}"

    def _find_group_of_transaction(self, operations: Sequence[TxnOp]) -> int:
        """Return the group that executes a transaction.

        Rejection depends only on the prefixes, not on the current ranges, so that a split or move never breaks an application.
        """
        first_keys: dict[str | None, str] = {}
        for operation in operations:
            if operation.kv is not None:
                first_keys.setdefault(self._find_key_group(operation.kv), operation.kv.dir_ent.key)
        keys = list(first_keys.values())
        if len(keys) > 1:
            raise _refuse(f"ranges may store {go_quote(keys[0])} and {go_quote(keys[1])} separately")
        if not keys or None in first_keys:
            return MAIN
        if any(each.node or each.service or each.check for each in operations):
            raise _refuse(f"a range stores {go_quote(keys[0])} separately from the catalog")
        return self.find_owner(keys[0])

    def _find_key_group(self, operation: TxnKVOp) -> str | None:
        """Return an operation's key group, or None outside ranged prefixes. Raises `InvalidRequest` if it spans several."""
        key = operation.dir_ent.key
        is_tree = operation.verb in TREE_VERBS
        for ranged in self.table.prefixes:
            is_inside = key.startswith(ranged.prefix)
            if is_inside and (not is_tree or is_within_key_group(ranged.prefix, ranged.depth, key)):
                return key_group(ranged.prefix, ranged.depth, key)
            if is_tree and (is_inside or ranged.prefix.startswith(key)):
                other = key + "a/" if is_inside else ranged.prefix
                raise _refuse(
                    f"its {operation.verb} includes {go_quote(key)} and {go_quote(other)}, which may be stored separately"
                )
        return None


def _refuse(reason: str) -> InvalidRequest:
    return InvalidRequest(
        f"Invalid transaction: a transaction cannot span key groups, and {reason}. Divide it into several transactions."
        " `discovery range list` shows the ranged prefixes.",
        kind=ErrorKind.ACROSS_KEY_GROUPS,
    )


def get_key(method: Method[Any, Any], request: Any) -> str:
    """Return the key or prefix of a `KVS.*` request."""
    if method == methods.KVS_APPLY:
        return str(request.dir_ent.key)
    return str(request.prefix if method == methods.KVS_LIST_KEYS else request.key)
