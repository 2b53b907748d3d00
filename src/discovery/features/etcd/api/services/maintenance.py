"""The Maintenance service, except for the methods in `snapshots.py`."""

import re
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.version import SERVER_VERSION
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import is_learner
from discovery.tasks import run_in_steps
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse

MIN_SIZE: Final = 20_480
"""Size of an empty database in etcd. Clients divide by the size, and JSON would omit a zero."""
_MAX_ALARMS: Final = 256
_VERSION_FORMAT: Final = re.compile(r"[0-9]+\.[0-9]+(\.[0-9]+([-+].+)?)?")


class MaintenanceService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Maintenance/Status", self._status)
        router.add_unary("/etcdserverpb.Maintenance/Alarm", self._alarm)
        router.add_unary("/etcdserverpb.Maintenance/Defragment", self._defragment)
        router.add_unary("/etcdserverpb.Maintenance/MoveLeader", self._move_leader)
        router.add_unary("/etcdserverpb.Maintenance/Downgrade", self._refuse_downgrade)

    async def _alarm(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        request = parse(m.AlarmRequest, data)
        await self._backend.barrier()
        if request.action == m.AlarmRequest.GET:
            alarms = sorted(each for each in self._backend.store.alarms if request.alarm in (m.AlarmMember.NONE, each.kind))
        else:
            self._backend.store.authorizer.require_root(call.caller)
            alarms = await self._change_alarm(call, request.action, o.Alarm(request.memberID, request.alarm))
        return self._context.encode(
            m.AlarmResponse(alarms=[m.AlarmMember(memberID=each.member_id, alarm=each.kind) for each in alarms])
        )

    async def _change_alarm(self, call: Call, action: int, alarm: o.Alarm) -> list[o.Alarm]:
        """Return the alarm if it was raised or cleared. Like etcd, ignore unknown actions and kinds."""
        active = self._backend.store.alarms
        raises = action == m.AlarmRequest.ACTIVATE and alarm.kind in o.ALARM_NAMES
        clears = action == m.AlarmRequest.DEACTIVATE and alarm in active
        if not (raises or clears):
            return []
        if alarm not in active and len(active) >= _MAX_ALARMS:
            raise GrpcError(Status.RESOURCE_EXHAUSTED, f"{_MAX_ALARMS} alarms are active, which is the limit; disarm them first")
        await self._context.write(o.SetAlarm(alarm, is_active=raises), call.caller, o.Done)
        return [alarm]

    async def _defragment(self, _data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        await run_in_steps(self._backend.store.keyspace.finish_cleanup())
        return self._context.encode(m.DefragmentResponse())

    async def _move_leader(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        if self._backend.status().leader_id != self._backend.member_id:
            raise errors.EtcdError(errors.NOT_LEADER)
        await self._backend.change_member("lead", parse(m.MoveLeaderRequest, data).targetID)
        return self._context.encode(m.MoveLeaderResponse())

    async def _refuse_downgrade(self, data: bytes, call: Call) -> bytes:
        """Raise `EtcdError`. No release of etcd can replace a server in this cluster, so no target is valid."""
        self._context.admit(call)
        request = parse(m.DowngradeRequest, data)
        if request.action == m.DowngradeRequest.CANCEL:
            raise errors.EtcdError(errors.NO_DOWNGRADE)
        is_version = _VERSION_FORMAT.fullmatch(request.version)
        raise errors.EtcdError(errors.INVALID_DOWNGRADE_TARGET if is_version else errors.WRONG_DOWNGRADE_FORMAT)

    async def _status(self, _data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        backend = self._backend
        status = backend.status()
        size = max(MIN_SIZE, backend.store.size)
        problems = [] if backend.has_leader else [errors.NO_LEADER.text]
        problems += [f"memberID:{each.member_id} alarm:{o.ALARM_NAMES[each.kind]} " for each in sorted(backend.store.alarms)]
        response = m.StatusResponse(
            version=SERVER_VERSION,
            dbSize=size,
            dbSizeInUse=size,
            dbSizeQuota=self._context.options.quota_backend_bytes or -1,
            leader=status.leader_id,
            raftIndex=status.commit_index,
            raftTerm=backend.term,
            raftAppliedIndex=status.applied_index,
            errors=problems,
            isLearner=is_learner(backend),
        )
        return self._context.encode(response)
