"""Tests of the record of token uses."""

import logging
import stat
from pathlib import Path

import pytest

from discovery.model import acl as a
from discovery.model.acl import TokenUseRequest
from discovery.model.rpc import methods
from discovery.server.access.token_use import TokenUseLog
from tests.framework.server_rig import start_cluster
from tests.unit.server.calls import MANAGED, SECRET, create_token

from .rig import Rig


def test_each_request_counts_as_use() -> None:
    rig = Rig()
    token = rig.add_token()
    for rig.now in (2000.0, 3000.0):
        rig.find(token.secret)
        assert rig.resolver.uses.report().last_uses == {token.accessor: rig.now}


async def test_record_survives_a_restart(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "uses.json"
    first = TokenUseLog(10.0, file)
    first.last_uses["a"] = 11.0
    await first.save()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert TokenUseLog(20.0, file).report() == first.report()
    file.write_text("{")
    with caplog.at_level(logging.WARNING):
        assert TokenUseLog(20.0, file).report().recorded_since == 20.0
    assert "cannot be read" in caplog.text


async def test_servers_combine_their_records_and_count_client_agents(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 2, access=MANAGED) as cluster:
        leader, (follower,) = await cluster.leader(), await cluster.followers()
        used, unused = await create_token(leader), await create_token(leader)
        request = a.PermissionsRequest(token=used.secret_id)
        await leader.call(methods.ACL_PERMISSIONS, request)
        reply = await follower.call(methods.INTERNAL_TOKEN_USE, TokenUseRequest(token=SECRET))
        assert used.accessor_id in (reply.last_uses or {})
        assert unused.accessor_id not in (reply.last_uses or {})
        assert reply.unreachable == []
