"""Locks in a range, whose sessions are in the main group.

A range commits a copy of the session with each lock, and ends the copy when the main group no longer has the session. Only a
consistent read that starts after the range has learned the id proves that: any other read may precede the session's creation.
"""

from collections.abc import Collection
from typing import Final

from discovery.base.identifiers import fold
from discovery.features.ranges.schema import EndSession, WithSessions, list_locks
from discovery.model import commands as c
from discovery.model.rpc.requests import IndexedSessions
from discovery.state.session import SESSIONS
from discovery.state.store import StateStore

from .group_leader import GroupLeader

COMPARISON_SECONDS: Final = 0.25
"""Pause between two comparisons with the main group. A lock is released within two of them after the end of its session."""


async def prepare_locks(leader: GroupLeader, command: c.Command[c.R]) -> c.Command[c.R]:
    """Return the command that a range must propose for a write. Check the lock-delays afterwards, and then propose at once.

    First releases the wanted locks if their sessions have ended. Raises `Moved`, or the `DiscoveryError` of a call. In both cases
    the write has not been executed.
    """
    if not isinstance(command, (c.KV, c.Txn)) or not (locks := list_locks(command)):
        return command
    living = await _end_missing(leader, await leader.read(_list_lock_sessions, locks))
    return WithSessions(living.sessions, command)


def _list_lock_sessions(store: StateStore, locks: Collection[c.KV]) -> set[str]:
    """Return the ids of the sessions that want or hold the locks. Raises `Moved`."""
    if (owner := store.kv.owner) is not None:
        # The holder of a key that is still moving here is not known yet.
        for lock in locks:
            owner.check_write(lock.op, lock.key, lock.value)
    rows = (store.kv.rows.get(lock.key) for lock in locks)
    ids = {fold(lock.session) for lock in locks} | {row.session for row in rows if row is not None}
    return ids - {""}


async def follow_sessions(leader: GroupLeader) -> None:
    """End each copy of a session soon after the main group has ended the session. Runs until it raises `DiscoveryError`.

    A change in the main group is not the only cause: a lock or a move may bring the copy of a session that has already ended.
    """
    index = 0
    confirmed: set[str] = set()
    while True:
        copies = await leader.read(lambda store: set(store.sessions.table.rows))
        if not copies:
            await leader.wait([SESSIONS], None)
            continue
        living = await _end_missing(leader, copies - confirmed)
        if living.index != index:
            index = living.index
            confirmed = set()
        confirmed.update(session.id for session in living.sessions)
        await leader.wait([], COMPARISON_SECONDS)


async def _end_missing(leader: GroupLeader, ids: Collection[str]) -> IndexedSessions:
    """End the copies of those sessions that the main group does not have, and return the others."""
    living = await leader.find_sessions(sorted(ids))
    missing = set(ids) - {session.id for session in living.sessions}
    for session_id in sorted(missing):
        if await leader.read(lambda store, key: key in store.sessions.table.rows, session_id):
            await leader.propose(leader.group, EndSession(session_id))
    return living
