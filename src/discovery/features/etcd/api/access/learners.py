"""Rejection of the calls that a learner does not serve. Source: the behaviour of etcd 3.5."""

from dataclasses import replace
from functools import partial
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.services.context import parse
from discovery.features.etcd.state import errors
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.errors import EtcdError
from discovery.transport.grpc.calls import Call, DirectHandler, Router

_RANGE: Final = "/etcdserverpb.KV/Range"
_ALWAYS_SERVED: Final = ("/etcdserverpb.Maintenance/Status", "/etcdserverpb.Maintenance/Snapshot", "/grpc.health.")


def restrict_learner(router: Router, backend: Backend) -> None:
    """Serve only the status, snapshots and serializable ranges while this member awaits its promotion."""

    def start(handler: DirectHandler, request: bytes, call: Call) -> None:
        if backend.awaits_promotion and not (call.route.path == _RANGE and parse(m.RangeRequest, request).serializable):
            call.respond_with(_refuse)
        else:
            handler(request, call)

    for path, route in router.routes.items():
        if not path.startswith(_ALWAYS_SERVED):
            router.routes[path] = replace(route, start=partial(start, route.start))


async def _refuse() -> None:
    raise EtcdError(errors.NOT_FOR_LEARNER)
