"""Logins with service accounts of a Kubernetes cluster."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import DiscoveryError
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
        ({"authenticated": True, "user": USER}, "service account shop/web does not exist"),
        ({}, "service account jwt not valid"),
    ],
)
async def test_refused_review_refuses_login(api: KubernetesApi, status: dict[str, Any], reason: str) -> None:
    api.tokens["pod"] = status
    with pytest.raises(PermissionDenied, match=reason):
        await login(api, "pod")


async def test_invalid_reviewer_token_is_not_blamed_on_the_client(api: KubernetesApi) -> None:
    api.tokens["pod"] = {"authenticated": True, "user": USER}
    with pytest.raises(DiscoveryError, match="unexpected status 401") as error:
        await login(api, "pod", Signer().sign())
    assert error.value.status == 503


@pytest.mark.parametrize(
    ("status", "headers"), [(429, {}), (429, {"Retry-After": "600"}), (500, {}), (307, {"Location": "/elsewhere"})]
)
async def test_failed_review_is_an_outage(api: KubernetesApi, status: int, headers: dict[str, str]) -> None:
    api.responses = [web.Response(status=status, headers=headers)]
    with pytest.raises(DiscoveryError, match=f"unexpected status {status}") as error:
        await login(api, "pod")
    assert error.value.status == 503


async def test_throttled_review_is_repeated(api: KubernetesApi) -> None:
    api.tokens["pod"] = {"authenticated": True, "user": USER}
    api.accounts["shop", "web"] = {}
    api.responses = [web.Response(status=status, headers={"Retry-After": "0"}) for status in (429, 503)]
    assert (await login(api, "pod"))["serviceaccount.name"] == "web"
