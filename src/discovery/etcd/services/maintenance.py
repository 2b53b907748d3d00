"""The Maintenance service."""

from typing import Final

from discovery.etcd import messages as m
from discovery.etcd.calls import Call, Router
from discovery.etcd_store import errors

from .context import Context

VERSION: Final = "3.5.30"
"""Release of etcd whose behavior this API has. Clients choose their features by it."""
_MIN_SIZE: Final = 20_480
"""Size of an empty database in etcd. Clients divide by the size, and JSON would omit a zero."""


class MaintenanceService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Maintenance/Status", self._status)

    async def _status(self, _data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        backend = self._backend
        status, size = backend.status(), max(_MIN_SIZE, backend.store.size)
        problems = [] if backend.has_leader else [errors.NO_LEADER.text]
        problems += [f"memberID:{member} alarm:NOSPACE " for member in sorted(backend.store.space_alarms)]
        response = m.StatusResponse(
            version=VERSION,
            dbSize=size,
            dbSizeInUse=size,
            leader=status.leader_id,
            raftIndex=status.commit_index,
            raftTerm=backend.term,
            raftAppliedIndex=status.applied_index,
            errors=problems,
            isLearner=any(member.id == backend.member_id and not member.is_voter for member in backend.members()),
        )
        return self._context.encode(response)
