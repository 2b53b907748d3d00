"""The Maintenance service."""

from typing import Final

from discovery.etcd import messages as m
from discovery.etcd.calls import Call, Router
from discovery.etcd_store import errors
from discovery.etcd_store.operations import Failure
from discovery.grpc.streams import Status

from .context import Context, parse

VERSION: Final = "3.5.30"
"""Release of etcd whose behavior this API has. Clients choose their features by it."""
_MIN_SIZE: Final = 20_480
"""Size of an empty database in etcd. Clients divide by the size, and JSON would omit a zero."""
_READ_ONLY_ALARMS: Final = Failure(Status.UNIMPLEMENTED, "alarms can only be listed; compact the history to clear NOSPACE")


class MaintenanceService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Maintenance/Status", self._status)
        router.add_unary("/etcdserverpb.Maintenance/Alarm", self._list_alarms)

    async def _list_alarms(self, data: bytes, call: Call) -> bytes:
        """Return the alarms, which `etcdctl endpoint health` reads. Raises `EtcdError` for a request to change them."""
        self._context.admit(call)
        request = parse(m.AlarmRequest, data)
        if request.action != m.AlarmRequest.GET:
            raise errors.EtcdError(_READ_ONLY_ALARMS)
        await self._backend.barrier()
        members = () if request.alarm == m.AlarmMember.CORRUPT else sorted(self._backend.store.space_alarms)
        alarms = [m.AlarmMember(memberID=member, alarm=m.AlarmMember.NOSPACE) for member in members]
        return self._context.encode(m.AlarmResponse(alarms=alarms))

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
