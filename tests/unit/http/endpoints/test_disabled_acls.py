"""Endpoints of access control on an agent whose ACLs are disabled."""

import pytest

from tests.unit.http.conftest import ApiHarness


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "acl/tokens"),
        ("PUT", "acl/token"),
        ("DELETE", "acl/policy/x"),
        ("GET", "acl/role/name/r"),
        ("PUT", "agent/token/default"),
    ],
)
async def test_acl_endpoints_return_acl_disabled_error(api: ApiHarness, method: str, target: str) -> None:
    response = await api.request(method, f"/v1/{target}")
    assert (response.status, response.text) == (401, "ACL support disabled")
