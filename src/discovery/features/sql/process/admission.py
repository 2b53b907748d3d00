"""Division of the connections among tokens and addresses, so that none of them can keep out the others."""

import math
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from ..errors import SqlError, State
from ..tables.instances import MAX_INSTANCES

_TOKEN_SHARE: Final = 0.5
_ADDRESS_SHARE: Final = 0.75
"""More than that of a token, because clients with different tokens often run on one host."""
_RESERVED_SHARE: Final = 0.1
_HINT: Final = "Close unused connections, or raise sql.max_connections. The table pg_stat_activity lists the connections."
_TOKENS_HINT: Final = "Close the connections of another token, share a token, or connect to another agent."


class Place(NamedTuple):
    """Share of one connection in the limits."""

    address: str
    accessor: str
    """Empty without ACLs."""
    is_reserved: bool = False


def admit(place: Place, taken: Collection[Place], max_connections: int, *, is_operator: bool) -> Place:
    """Return the place of a new connection. An operator gets a reserved one if it gets no other. Raises `SqlError`."""
    places = [*taken, place]
    if len(places) > max_connections:
        raise SqlError(State.TOO_MANY_CONNECTIONS, "sorry, too many clients already", _HINT)
    if _count_tokens(places) > MAX_INSTANCES:
        raise SqlError(State.TOO_MANY_CONNECTIONS, f"this agent already serves {MAX_INSTANCES} different tokens", _TOKENS_HINT)
    ordinary = [each for each in places if not each.is_reserved]
    refusal = _find_refusal(place, ordinary, max_connections)
    if refusal is None:
        return place
    reserved = [each.accessor for each in taken if each.is_reserved]
    size = _count_reserved(max_connections)
    # The pool that has taken the other places may have an operator's token too.
    if is_operator and len(reserved) < size and reserved.count(place.accessor) < size * _TOKEN_SHARE:
        return place._replace(is_reserved=True)
    raise refusal


def _find_refusal(new: Place, places: Sequence[Place], max_connections: int) -> SqlError | None:
    """Return the error for the first limit that `places` exceed. They are those outside the reserve, and include `new`."""
    of_address = [each for each in places if each.address == new.address]
    limits = [(len(of_address), max_connections * _ADDRESS_SHARE, "connections for this address", _HINT)]
    if new.accessor:
        of_token = sum(each.accessor == new.accessor for each in places)
        others = "; the rest is reserved for tokens with operator:write"
        limits += [
            (of_token, max_connections * _TOKEN_SHARE, "connections for this token", _HINT),
            (len(places), max_connections - _count_reserved(max_connections), f"connections{others}", _HINT),
            (_count_tokens(of_address), MAX_INSTANCES * _ADDRESS_SHARE, "different tokens for this address", _TOKENS_HINT),
            (_count_tokens(places), MAX_INSTANCES - _count_reserved(MAX_INSTANCES), f"different tokens{others}", _TOKENS_HINT),
        ]
    for count, limit, what, hint in limits:
        if count > math.ceil(limit):
            return SqlError(State.TOO_MANY_CONNECTIONS, f"too many connections: the limit is {math.ceil(limit)} {what}", hint)
    return None


def _count_tokens(places: Sequence[Place]) -> int:
    return len({each.accessor for each in places})


def _count_reserved(total: int) -> int:
    return min(math.ceil(total * _RESERVED_SHARE), total - 1)
