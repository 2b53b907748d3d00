"""Locks on keys in a range. They need special handling because sessions are stored in the main group.

With each lock, the range commits a copy of the session. When the session no longer exists in the main group, the range removes
the copy and releases its locks. To be sure that a session is gone, the range needs a consistent read that starts after it has
learned the session's id. Any other read might predate the session's creation.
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
"""Interval between checks of the sessions in the main group. A lock is released within two intervals after its session ends."""


async def prepare_locks[R](leader: GroupLeader, command: c.Command[R]) -> c.Command[R]:
    """Return the command that a range must propose for a write, with session copies added if it acquires locks.

    First release the requested locks if their holders' sessions have ended. The caller must then check the lock-delays and
    propose the command immediately. Raises `Moved` or another `DiscoveryError`, in which case the write has not been executed.
    """
    if not isinstance(command, (c.KV, c.Txn)) or not (locks := list_locks(command)):
        return command
    living = await _end_missing(leader, await leader.read(_list_lock_sessions, locks))
    return WithSessions(living.sessions, command)


def _list_lock_sessions(store: StateStore, locks: Collection[c.KV]) -> set[str]:
    """Return the ids of the sessions that request or hold the locks. Raises `Moved`."""
    if (owner := store.kv.owner) is not None:
        # If a key is still moving into this range, its lock holder is not known yet.
        for lock in locks:
            owner.check_write(lock.op, lock.key, lock.value)
    rows = (store.kv.rows.get(lock.key) for lock in locks)
    ids = {fold(lock.session) for lock in locks} | {row.session for row in rows if row is not None}
    return ids - {""}


async def follow_sessions(leader: GroupLeader) -> None:
    """Remove session copies soon after their sessions end in the main group. Run until a call raises `DiscoveryError`.

    Watching the main group is not enough, because a lock or a move can add a copy of a session that has already ended.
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
    """Remove the copies of sessions that no longer exist in the main group, and return the sessions that do exist."""
    living = await leader.find_sessions(sorted(ids))
    missing = set(ids) - {session.id for session in living.sessions}
    for session_id in sorted(missing):
        if await leader.read(lambda store, key: key in store.sessions.table.rows, session_id):
            await leader.propose(leader.group, EndSession(session_id))
    return living
