"""Limits for the requests that a server executes for clients."""

import logging
import time

import pytest

from discovery.base.errors import RequestLimitExceeded
from discovery.base.rate_limit import ClientRateLimit
from discovery.model.rpc import methods
from discovery.model.settings import sections
from discovery.server.request_limits import RequestLimits, wait_for_client
from discovery.telemetry import Metrics
from discovery.transport.rpc.client import RpcError
from discovery.transport.rpc.forwarder import convert_error


def create_limits(mode: str = "enforcing", **rates: float) -> RequestLimits:
    metrics = Metrics()
    return RequestLimits(sections.RequestLimits(mode=mode, **rates), metrics.rpc_rate_limit_exceeded, logging.getLogger("test"))


def test_reads_and_writes_have_separate_limits() -> None:
    limits = create_limits(read_rate=0.1, write_rate=0.1)
    for method, status in ((methods.KVS_GET, 429), (methods.KVS_APPLY, 503)):
        limits.check(method, is_leader=True)
        with pytest.raises(RequestLimitExceeded) as refused:
            limits.check(method, is_leader=True)
        assert refused.value.status == status
        assert convert_error(RpcError(f"rpc error making call: {refused.value}")).status == status
    for _ in range(10):
        limits.check(methods.STATUS_LEADER, is_leader=True)


def test_permissive_mode_only_logs(caplog: pytest.LogCaptureFixture) -> None:
    limits = create_limits(read_rate=0.1, mode="permissive")
    for _ in range(10):
        limits.check(methods.KVS_GET, is_leader=False)
    assert "request above the limit" in caplog.text


async def test_requests_of_an_agent_above_the_limit_wait() -> None:
    limit, rate, count = ClientRateLimit(50), 50, 60
    started = time.monotonic()
    for _ in range(count):
        await wait_for_client(limit, "10.0.0.1")
    assert time.monotonic() - started >= (count - 1) / rate - 1, (
        "after a pause, an agent may send the requests of one second at once"
    )


async def test_agent_with_too_many_requests_is_refused() -> None:
    limit = ClientRateLimit(0.01)
    assert await wait_for_client(limit, "10.0.0.1") == 1
    assert await wait_for_client(limit, "10.0.0.1") == 0
    assert await wait_for_client(limit, "10.0.0.2", 3) == 1
