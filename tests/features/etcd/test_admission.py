"""Admission of calls that require a leader, on a server that has just started."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from discovery.features.etcd.api.options import EtcdOptions
from discovery.features.etcd.api.services.context import Context
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.errors import EtcdError
from discovery.transport.grpc.calls import Call, Metadata


@pytest.mark.parametrize(
    ("leader_at_timeouts", "is_admitted"),
    [([], True), ([False, False], True), ([False, False, False], False), ([True], False)],
)
async def test_a_missing_leader_is_tolerated_only_during_the_start(leader_at_timeouts: list[bool], is_admitted: bool) -> None:
    backend = Mock(Backend, has_leader=False)
    # With a timeout of zero, each iteration of the event loop is one election timeout.
    context = Context(backend, EtcdOptions(requires_identity=False, election_timeout=0))
    await asyncio.sleep(0)
    for has_leader in leader_at_timeouts:
        backend.has_leader = has_leader
        await asyncio.sleep(0)
    await context.close()
    backend.has_leader = False
    with nullcontext() if is_admitted else pytest.raises(EtcdError, match="no leader"):
        context.admit(Mock(Call, metadata=Metadata(requires_leader=True)))
