"""Members that count as running Consul servers. `tests/compatibility/mixed_with_consul/test_consul_servers.py` uses real ones."""

import asyncio
from types import SimpleNamespace

import pytest

from discovery.base.errors import RemoteError
from discovery.daemon.consul_servers import ConsulServerDetector
from discovery.model.server_members import ALIVE, FAILED, LEFT
from tests.unit.local.helpers import run_ready_tasks

UNKNOWN = "rpc: can't find method Status.Bootstrap"


@pytest.mark.parametrize(
    ("status", "error", "leaves"),
    [(ALIVE, UNKNOWN, True), (LEFT, UNKNOWN, False), (FAILED, UNKNOWN, False), (ALIVE, "connection refused", False)],
)
async def test_only_running_consul_server_stops_new_server(status: int, error: str, leaves: bool) -> None:
    async def probe(address: str) -> None:
        raise RemoteError(error)

    left = asyncio.Event()
    detector = ConsulServerDetector(probe=probe, has_cluster=lambda: False, leave=left.set)
    tags = {"role": "consul", "port": "8300", "vsn": "2"}
    detector.on_member_changed(SimpleNamespace(name="old", address="127.0.0.1", port=8301, tags=tags, status=status))
    await run_ready_tasks()
    assert left.is_set() == leaves
