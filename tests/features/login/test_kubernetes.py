"""Logins with service accounts of a Kubernetes cluster."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from discovery.acl.identity import PermissionDenied
from discovery.features.login.methods.verification import LoginVerifier
from discovery.model.acl import AuthMethod

from .providers import KubernetesApi, Signer, serve

REVIEWER = Signer().sign(sub="reviewer")
USER = {"username": "system:serviceaccount:shop:web", "uid": "u1"}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[KubernetesApi]:
    api = KubernetesApi(REVIEWER)
    async with serve(api, tmp_path):
        yield api


async def login(api: KubernetesApi, bearer: str, token: str = REVIEWER) -> dict[str, Any]:
    config = {"Host": api.url, "CACert": api.ca, "ServiceAccountJWT": token}
    return dict((await LoginVerifier().verify(AuthMethod(name="k8s", type="kubernetes", config=config), bearer)).variables)


async def test_service_account_becomes_attributes(api: KubernetesApi) -> None:
    api.tokens["pod"] = {"authenticated": True, "user": USER}
    api.accounts["shop", "web"] = {}
    expected = {"serviceaccount.namespace": "shop", "serviceaccount.name": "web", "serviceaccount.uid": "u1"}
    assert await login(api, "pod") == expected
    api.accounts["shop", "web"] = {"consul.hashicorp.com/service-name": "frontend"}
    assert await login(api, "pod") == {**expected, "serviceaccount.name": "frontend"}


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        ({"error": "token expired"}, "lookup failed: token expired"),
        ({"authenticated": False}, "service account jwt not valid"),
        ({"authenticated": "yes", "user": USER}, "service account jwt not valid"),
        ({"authenticated": True, "user": {"username": "admin"}}, "username returned is not a service account"),
        ({"authenticated": True, "user": {"username": "system:serviceaccount:..:web"}}, "not a service account"),
        ({"authenticated": True, "user": USER}, "serviceaccounts/web: unexpected status 404"),
        ({}, "service account jwt not valid"),
    ],
)
async def test_refused_review_refuses_login(api: KubernetesApi, status: dict[str, Any], reason: str) -> None:
    api.tokens["pod"] = status
    with pytest.raises(PermissionDenied, match=reason):
        await login(api, "pod")


async def test_invalid_reviewer_token_refuses_login(api: KubernetesApi) -> None:
    api.tokens["pod"] = {"authenticated": True, "user": USER}
    with pytest.raises(PermissionDenied, match="unexpected status 401"):
        await login(api, "pod", Signer().sign())
