"""Estimates of the number of keys that an operation visits, with which a server limits that work before it starts.

All writes share one log, so an entry that visits many keys delays those of the catalog too. A single range costs as much as the
data that was stored in it. A transaction can multiply that, because each of its thousands of ranges can cover the same keys.
Applying an entry never uses these estimates: they differ between servers, and the log may have entries from earlier releases.
"""

from collections import Counter
from itertools import pairwise
from typing import Final, NamedTuple

from . import errors
from . import operations as o
from .errors import EtcdError
from .ranges import find_stop
from .store import EtcdStore
from .validation import iterate_operations

FREE_RANGES: Final = 4
"""Number of ranges of a transaction that may cover the same keys, however many keys that are."""
MAX_REPEATED_IN_WRITE: Final = 250_000
MAX_REPEATED_IN_READ: Final = 2_000_000
"""Limits for the visits of keys by further ranges. A read has the higher one, because it does not delay the log."""


class Cost(NamedTuple):
    """Work of an operation, in both branches of each transaction. Single keys are not counted, because the request lists them."""

    visits: int = 0
    """Keys in its ranges and leases, each as often as it may be visited."""
    repeated: int = 0
    """Those visits that exceed `FREE_RANGES` for their key."""
    overlap: int = 0
    """Highest number of ranges that cover the same key."""
    puts: int = 0


_PLAIN_PUT: Final = Cost(puts=1)


def estimate(store: EtcdStore, operation: o.Operation, caller: o.Caller | None) -> Cost:
    if type(operation) is o.Put and not operation.lease:
        return _PLAIN_PUT
    if type(operation) is o.LeaseRevoke:
        return Cost(len(lease.keys) if (lease := store.leases.get(operation.id)) else 0)
    ranges: list[o.Range | o.DeleteRange | o.Compare] = []
    lease_ids = []
    for each in iterate_operations(operation):
        if isinstance(each, o.Put):
            lease_ids.append(each.lease)
        elif isinstance(each, o.Txn):
            ranges += [compare for compare in each.compare if compare.range_end]
        elif isinstance(each, o.Range | o.DeleteRange) and each.range_end:
            ranges.append(each)
    visits = store.authorizer.count_unchecked_keys(caller, lease_ids)
    if not ranges:
        return Cost(visits, puts=len(lease_ids))
    cost = _estimate_ranges(store, ranges)
    return cost._replace(visits=cost.visits + visits, puts=len(lease_ids))


def _estimate_ranges(store: EtcdStore, ranges: list[o.Range | o.DeleteRange | o.Compare]) -> Cost:
    """Divide the keys at the bounds of all ranges, so that each part is measured only once."""
    changes = Counter[bytes]()
    for each in ranges:
        stop = find_stop(each.key, each.range_end)
        if stop is None or each.key < stop:
            changes[each.key] += 1
            if stop is not None:
                changes[stop] -= 1
    reads_history = any(type(each) is o.Range and each.revision > 0 for each in ranges)
    visits = repeated = overlap = covering = 0
    for start, stop in pairwise([*sorted(changes), None]):
        assert start is not None
        if covering := covering + changes[start]:
            keys = store.keyspace.index.measure(start, stop, reads_history=reads_history)
            visits += keys * covering
            repeated += keys * max(0, covering - FREE_RANGES)
            overlap = max(overlap, covering)
    return Cost(visits, repeated, overlap)


def find_refusal(
    store: EtcdStore, operation: o.Operation, caller: o.Caller | None, cost: Cost, limit: int, pending_puts: int = 0
) -> o.Failure | None:
    """Return the error for a transaction whose ranges repeat more than `limit` keys, or None.

    `pending_puts` may be applied before it. They count as new keys in the place where most of its ranges overlap.
    """
    if cost.overlap <= FREE_RANGES or type(operation) is not o.Txn:
        return None
    if cost.repeated + (pending_puts + cost.puts) * (cost.overlap - FREE_RANGES) <= limit:
        return None
    # The refusal says something about the number of keys, so it is only for a caller that may use them.
    try:
        store.authorizer.check_read(caller, operation)
    except EtcdError as error:
        return error.failure
    return o.Failure(
        errors.TOO_MANY_OPERATIONS.status,
        f"etcdserver: {cost.overlap} ranges of the txn request cover the same keys, and visit more than {limit} of them again;"
        f" use at most {FREE_RANGES} such ranges, or several requests",
    )
