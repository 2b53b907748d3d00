"""Marks for maintenance that a deregistration interrupts. The function blocks, and raises `sqlite3.Error`.

An agent that leaves the cluster loses its checks in the catalog, and registers them again when it returns. Its maintenance has
then neither ended nor begun. So the deletion gets `DEREGISTERED_OUTPUT`, and the check that returns gets the action `FOUND`.
"""

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from discovery.features.history.records import CREATED, DELETED, DEREGISTERED_OUTPUT, FOUND, SECOND, CheckRow, Row
from discovery.model.records import is_maintenance

_SYNC_TIME: Final = 10 * SECOND
"""Time in which a returning agent syncs its checks. The leader registers its node before that."""

# A unary plus stops SQLite from using an index for that term, so that it picks the indexes on `time` and `node_key, ended`.
_NEW_ROWS: Final = "time >= :since AND +item IN (SELECT value FROM json_each(:items))"
_OWNER: Final = "SELECT 1 FROM catalog WHERE node_key = checks.node_key AND +service_id_key = checks.service_id_key"
_MARK_DELETIONS: Final = f"""
    UPDATE checks SET output = :output WHERE {_NEW_ROWS} AND action = '{DELETED}'
    AND EXISTS ({_OWNER} AND action = '{DELETED}' AND ended = checks.time)"""
_MARK_RETURNS: Final = f"""
    UPDATE checks SET action = '{FOUND}' WHERE {_NEW_ROWS} AND action = '{CREATED}'
    AND EXISTS ({_OWNER} AND action = '{CREATED}' AND ended >= checks.time - {_SYNC_TIME}
        AND +time BETWEEN checks.time - {_SYNC_TIME} AND checks.time)
    AND :output = (
        SELECT output FROM checks AS older WHERE node_key = checks.node_key AND item = checks.item AND id < checks.id
        ORDER BY id DESC LIMIT 1
    )"""


def mark_interruptions(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """Update the maintenance checks among `rows`, which the current transaction has inserted."""
    if checks := [row for row in rows if isinstance(row, CheckRow) and is_maintenance(row.check_id)]:
        items = json.dumps([row.item for row in checks])
        for statement in (_MARK_DELETIONS, _MARK_RETURNS):
            connection.execute(statement, {"since": checks[0].time, "items": items, "output": DEREGISTERED_OUTPUT})
