"""Summary of a service's history: when its instances were registered, and when they had problems.

A check that flaps every second produces far more rows than a client can use. To keep the result small, the requested time range
is divided into equal intervals. A period is *short* if it lasts less than one interval. Short periods are merged if they belong
to the same instance, have the same state, and start in the same interval. The merged period spans all of them, so no problem is
dropped.

For example, a request for six hours uses one-minute intervals:

1. A check is critical for two seconds each at 10:00:05, 10:00:20 and 10:00:50.
2. The result is a single critical period from 10:00:05 to 10:00:52, with a count of 3.

Long periods are merged only if they start at the same moment, as when two checks fail together. The state was then continuous, so
the count is 1. Rows that record only a new output continue the period of the row before them.

`find_periods` blocks, so it runs in a thread.
"""

import sqlite3
from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.history.records import SECOND
from discovery.features.history.schema import (
    AWAITS_RESULT,
    CHECK_STATE,
    MAX_ROWS,
    MAX_START_SECONDS,
    REGISTERED,
    HealthPeriod,
    HistoryRequest,
)
from discovery.features.history.tables import FOREVER
from discovery.tasks import in_batches, runtime

from .access import Visibility
from .selection import format_time

_INTERVALS: Final = 360
"""Initial number of intervals in the time range. If that yields too many periods, the query is retried with longer intervals."""
_COARSER: Final = 8
MAX_SECONDS: Final = 10.0
"""Time limit for a search. The file has only one connection, so the recorder cannot write during a search."""
_STEPS_PER_CHECK: Final = 1_000_000
"""Number of SQLite instructions between deadline checks. Each check has to acquire the GIL."""
_ADVICE: Final = "Select a shorter period or a single instance."

_IS_START: Final = f"""{AWAITS_RESULT} AND ended - time <= {MAX_START_SECONDS * SECOND}
    AND (+node_key, +service_id_key, +state_index) IN (
        SELECT node_key, service_id_key, state_index FROM catalog
        WHERE service_key IN names AND ended >= :since - {MAX_START_SECONDS * SECOND} AND +action = 'created'
    )"""
"""SQL condition that matches a check that was created together with its instance and was waiting for its first result."""
_IN_PERIOD: Final = "ended >= :since AND time <= :until AND action != 'deleted'"
# A unary plus stops SQLite from using an index for that term, so that it picks the (service_key, ended) index.
# Only checks with output rows go through the window function, which is slow.
# `names` includes earlier service names: when an instance moves to this service, its checks keep the old name until they are
# registered again.
_STATEMENT: Final = f"""
WITH registrations AS MATERIALIZED (
    SELECT node_key, service_id_key, node, service, service_id, time, ended,
        lag(ended) OVER (PARTITION BY item ORDER BY id) AS previous_end
    FROM catalog
    WHERE service_key = :service AND {_IN_PERIOD} AND :node IN ('', +node_key) AND :service_id IN ('', +service_id_key)
), names AS (
    SELECT :service UNION SELECT '' UNION
    SELECT service_key FROM catalog
    WHERE +action = 'deleted' AND service_id_key IN (SELECT service_id_key FROM registrations)
        AND +node_key IN (SELECT node_key FROM registrations)
), failures AS MATERIALIZED (
    SELECT id, item, node, service, service_id, iif({_IS_START}, 'starting', {CHECK_STATE}) AS state, time, ended,
        old_status = status AS is_output
    FROM checks
    WHERE service_key IN names AND {_IN_PERIOD} AND {CHECK_STATE} IS NOT NULL
        AND +node_key IN (SELECT node_key FROM registrations)
        AND (+service_id_key = '' OR (+node_key, +service_id_key) IN (SELECT node_key, service_id_key FROM registrations))
), with_outputs AS MATERIALIZED (
    SELECT DISTINCT item FROM failures WHERE is_output
), problems AS (
    SELECT node, service, service_id, state, time, ended FROM failures WHERE item NOT IN with_outputs
    UNION ALL
    SELECT node, service, service_id, state, min(time), max(ended) FROM (
        SELECT *, sum(NOT is_output) OVER (PARTITION BY item ORDER BY id) AS failure FROM failures WHERE item IN with_outputs
    ) GROUP BY item, failure, node, service, service_id, state
    UNION ALL
    SELECT node, service, service_id, 'deregistered', previous_end, time FROM registrations WHERE previous_end < time
), periods AS (
    SELECT node, service, service_id, '{REGISTERED}' AS state, min(time) AS first, max(ended) AS last, 1 AS count
    FROM registrations GROUP BY node, service, service_id
    UNION ALL
    SELECT node, service, service_id, state, min(time), max(ended), iif(max(ended - time) < :interval, count(*), 1) FROM problems
    GROUP BY iif(ended - time < :interval, time / :interval, -time), node, service, service_id, state
    LIMIT {MAX_ROWS + 1}
)
SELECT json_group_array(json_object(
    'Node', node, 'ServiceName', service, 'ServiceID', service_id, 'State', state, 'StartTime', {format_time("first")},
    'EndTime', iif(last = {FOREVER}, '', {format_time("last")}), 'Count', count
)) FROM periods
"""


def find_periods(connection: sqlite3.Connection, request: HistoryRequest) -> list[HealthPeriod]:
    """Return the periods that match a request, without checking permissions.

    Raises `InvalidRequest` if there are too many periods, or if the search takes too long.
    """
    if not request.service:
        raise InvalidRequest("Invalid request: expected the name of a service")
    deadline = runtime.monotonic() + MAX_SECONDS
    is_interrupted = False

    def must_interrupt() -> bool:
        nonlocal is_interrupted
        is_interrupted = runtime.monotonic() > deadline
        return is_interrupted

    connection.set_progress_handler(must_interrupt, _STEPS_PER_CHECK)
    try:
        return _combine_periods(connection, request)
    except sqlite3.OperationalError:
        # Don't rely on the error code. Recent SQLite versions may report an error other than SQLITE_INTERRUPT if they are
        # interrupted while compiling the query.
        if not is_interrupted:
            raise
        raise InvalidRequest(f"Invalid period: its changes cannot be read within {MAX_SECONDS:g} s. {_ADVICE}") from None
    finally:
        connection.set_progress_handler(None, 0)


def _combine_periods(connection: sqlite3.Connection, request: HistoryRequest) -> list[HealthPeriod]:
    since = request.since or 0
    duration = (runtime.time_ns() // 1000 if request.until is None else request.until) - since
    parameters = {
        "since": since,
        "until": FOREVER if request.until is None else request.until,
        "service": fold(request.service),
        "service_id": fold(request.service_id),
        "node": fold(request.node),
    }
    interval = max(SECOND, duration // _INTERVALS)
    while True:
        (text,) = connection.execute(_STATEMENT, {**parameters, "interval": interval}).fetchone()
        periods = msgspec.json.decode(text, type=list[HealthPeriod])
        if len(periods) <= MAX_ROWS:
            return periods
        if interval >= duration:
            raise InvalidRequest(f"Invalid period: it has more than {MAX_ROWS} instances and problems. {_ADVICE}")
        interval *= _COARSER


async def select_visible(periods: list[HealthPeriod], visibility: Visibility) -> list[HealthPeriod]:
    """Return the periods that a token may read.

    A node's periods are included only if the node runs a visible instance. Otherwise they would reveal a hidden instance.
    """
    readable = [
        period
        async for batch in in_batches(periods)
        for period in batch
        if visibility.sees_row((period.node, period.service_name, period.service_id))
    ]
    nodes = {fold(period.node) for period in readable if period.state == REGISTERED}
    return [period for period in readable if fold(period.node) in nodes]
