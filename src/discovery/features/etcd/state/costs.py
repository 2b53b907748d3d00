"""Estimates of the number of keys that an operation visits, with which a server limits that work before it starts.

All writes share one log, so an entry that visits many keys delays those of the catalog too. A single range costs as much as the
data that was stored in it. A transaction can multiply that, because each of its thousands of ranges can cover the same keys,
and each of its reads can copy the same large values.
Applying an entry never uses these estimates: they differ between servers, and the log may have entries from earlier releases.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from . import errors
from . import operations as o
from .errors import EtcdError
from .ranges import find_stop, sorts_by_bytes
from .store import EtcdStore
from .validation import iterate_operations

FREE_RANGES: Final = 4
"""Number of ranges of a transaction that may cover the same keys, however many keys that are."""
MAX_REPEATED_IN_WRITE: Final = 250_000
MAX_REPEATED_IN_READ: Final = 2_000_000
"""Limits for the visits of keys by further ranges. A read has the higher one, because it does not delay the log."""
MAX_REPEATED_BYTES: Final = 64 << 20
"""Limit for the keys and values that further reads return or sort, including those of single keys."""

_Ranged = o.Range | o.DeleteRange | o.Compare


class Cost(NamedTuple):
    """Work of an operation, in both branches of each transaction. Single keys are not counted, because the request lists them."""

    visits: int = 0
    """Keys in its ranges and leases, each as often as it may be visited."""
    repeated: int = 0
    """Those visits that exceed `FREE_RANGES` for their key."""
    overlap: int = 0
    """Highest number of ranges that cover the same key."""
    puts: int = 0
    put_bytes: int = 0
    """Size of the keys and values of its puts."""


def estimate(store: EtcdStore, operation: o.Operation, caller: o.Caller | None) -> Cost:
    if type(operation) is o.Put and not operation.lease:
        return Cost(0, 0, 0, 1, len(operation.key) + len(operation.value))
    if type(operation) is o.LeaseRevoke:
        return Cost(len(lease.keys) if (lease := store.leases.get(operation.id)) else 0)
    ranges: list[_Ranged] = []
    lease_ids = []
    put_bytes = 0
    for each in iterate_operations(operation):
        if isinstance(each, o.Put):
            lease_ids.append(each.lease)
            put_bytes += len(each.key) + len(each.value)
        elif isinstance(each, o.Txn):
            ranges += [compare for compare in each.compare if compare.range_end]
        elif isinstance(each, o.Range | o.DeleteRange) and each.range_end:
            ranges.append(each)
    visits = store.authorizer.count_unchecked_keys(caller, lease_ids)
    if not ranges:
        return Cost(visits, puts=len(lease_ids), put_bytes=put_bytes)
    cost = _estimate_ranges(store, ranges)
    return cost._replace(visits=cost.visits + visits, puts=len(lease_ids), put_bytes=put_bytes)


def _divide(ranges: Iterable[tuple[_Ranged, int]]) -> Iterator[tuple[bytes, bytes | None, int]]:
    """Divide the keys at the bounds of weighted ranges, so that each part is measured only once.

    Yield the start and stop of each part, and the sum of the weights of the ranges that cover it.
    """
    changes = Counter[bytes]()
    for each, weight in ranges:
        stop = find_stop(each.key, each.range_end)
        if stop is None or each.key < stop:
            changes[each.key] += weight
            if stop is not None:
                changes[stop] -= weight
    total = 0
    for start, stop in pairwise([*sorted(changes), None]):
        assert start is not None
        total += changes[start]
        yield start, stop, total


def _estimate_ranges(store: EtcdStore, ranges: list[_Ranged]) -> Cost:
    reads_history = any(type(each) is o.Range and each.revision > 0 for each in ranges)
    visits = repeated = overlap = 0
    for start, stop, covering in _divide((each, 1) for each in ranges):
        if covering:
            keys = store.keyspace.index.measure(start, stop, reads_history=reads_history)
            visits += keys * covering
            repeated += keys * max(0, covering - FREE_RANGES)
            overlap = max(overlap, covering)
    return Cost(visits, repeated, overlap)


def _describe_repeated_bytes(store: EtcdStore, txn: o.Txn, new_bytes: int) -> str:
    """Return how the reads of `txn` repeat too many bytes, or an empty text. `new_bytes` may be stored before they run."""
    reads = [each for each in iterate_operations(txn) if type(each) is o.Range and not each.count_only]
    distinct_keys = {each.key for each in reads if not each.range_end}
    # At most one read of each of these keys and all other reads can cover the same key.
    if len(reads) - len(distinct_keys) + bool(distinct_keys) <= FREE_RANGES:
        return ""
    reads_history = any(each.revision > 0 for each in reads)
    # A sort can compare all keys or values of its range, whatever the limit is.
    limits = [(each, 0 if sorts_by_bytes(each) else max(0, each.limit)) for each in reads]
    parts = zip(_divide((each, 1) for each in reads), _divide((each, not n) for each, n in limits), _divide(limits), strict=True)
    repeated = overlap = 0
    for (start, stop, covering), (_, _, unlimited), (_, _, limit) in parts:
        if covering > FREE_RANGES:
            overlap = max(overlap, covering)
            total, largest = store.keyspace.index.measure_bytes(start, stop, reads_history=reads_history)
            repeated += max(0, min(covering * total, unlimited * total + limit * largest) - FREE_RANGES * total)
    if repeated + new_bytes * max(0, overlap - FREE_RANGES) <= MAX_REPEATED_BYTES:
        return ""
    return f"{overlap} reads of the txn request cover the same keys, and repeat more than {MAX_REPEATED_BYTES} bytes"


def find_refusal(
    store: EtcdStore,
    operation: o.Operation,
    caller: o.Caller | None,
    cost: Cost,
    limit: int,
    pending_puts: int = 0,
    pending_bytes: int = 0,
) -> o.Failure | None:
    """Return the error for a transaction whose ranges repeat more than `limit` keys, or too many bytes. Otherwise return None.

    `pending_puts` with `pending_bytes` may be applied before it. They count in the place where most of its ranges overlap.
    """
    if type(operation) is not o.Txn:
        return None
    if cost.repeated + (pending_puts + cost.puts) * (cost.overlap - FREE_RANGES) > limit:
        reason = f"{cost.overlap} ranges of the txn request cover the same keys, and visit more than {limit} of them again"
    elif not (reason := _describe_repeated_bytes(store, operation, pending_bytes + cost.put_bytes)):
        return None
    # The rejection says something about the stored keys, so it is only for a caller that may use them.
    try:
        store.authorizer.check_read(caller, operation)
    except EtcdError as error:
        return error.failure
    text = f"etcdserver: {reason}; use at most {FREE_RANGES} such ranges, or several requests"
    return o.Failure(errors.TOO_MANY_OPERATIONS.status, text)
