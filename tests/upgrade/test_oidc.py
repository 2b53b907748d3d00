"""Auth methods of the type `oidc` beside servers of the previous release, and after a rollback."""

from pathlib import Path

import pytest

from tests.cluster.agents import Agent, Cluster, running, until
from tests.features.login.sso import ACL, ROOT, build_method, call

from .releases import CURRENT, Release, stop


@pytest.mark.long
def test_method_needs_all_servers_and_survives_a_rollback(tmp_path: Path, previous: Release) -> None:
    cluster, method = Cluster(tmp_path, 1, flags=[ACL]), build_method("https://127.0.0.1:1", "")
    (server,) = cluster.servers
    default_token = f'-hcl=acl {{ tokens {{ default = "{ROOT}" }} }}'
    older = Agent(tmp_path, "older", "-server", ACL, default_token, f"-retry-join={server.address}")
    older.prefix = previous.prefix
    with running(cluster):
        try:
            older.start().ready()
            until(lambda: len(server.http("GET", "/v1/status/peers")) == 2, "the second server")
            assert 'feature "oidc" is not available' in call(server, "PUT", "acl/auth-method", method, ROOT)[1]
            stop(older)
            CURRENT.start(older)
            until(lambda: call(server, "PUT", "acl/auth-method", method, ROOT)[0] == 200, "the capability")
            stop(older)
            previous.start(older)
            until(lambda: call(older, "GET", "acl/auth-method/sso?stale", token=ROOT)[0] == 200, "the method")
        finally:
            older.kill()
