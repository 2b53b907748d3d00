"""`provider=k8s` against a fake API with TLS, authentication, selectors and paging. Source: Kubernetes API reference."""

import base64
import json
import ssl
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web
from kubernetes_asyncio.config import incluster_config

from discovery.base.errors import RequestFailed
from tests.framework.certificates import Ca
from tests.framework.features.kubernetes.kubeconfig import write_kubeconfig

from .lookups import find_addresses

TOKEN = "token-of-the-account"
ENTRY = {"provider": "k8s", "namespace": "infra", "label_selector": "app=discovery,role=server"}
THROTTLED = web.AppKey("throttled", set[str])
PLUGIN_API = "client.authentication.k8s.io/v1"
PLUGIN = {
    "apiVersion": PLUGIN_API,
    "command": "/bin/sh",
    "args": ["-c", 'test -n "$KUBERNETES_EXEC_INFO" && echo "$OUTPUT"'],
    "env": [
        {"name": "OUTPUT", "value": json.dumps({"apiVersion": PLUGIN_API, "kind": "ExecCredential", "status": {"token": TOKEN}})}
    ],
}


def create_pod(
    number: int, *, role: str = "server", phase: str = "Running", ready: str = "True", port: str = ""
) -> dict[str, Any]:
    annotations = {"consul.hashicorp.com/auto-join-port": port} if port else {}
    conditions = [{"type": "Ready", "status": ready}]
    return {
        "metadata": {"name": f"pod-{number}", "labels": {"app": "discovery", "role": role}, "annotations": annotations},
        "spec": {"containers": [{}, {"ports": [{"name": "gossip", "containerPort": 7000, "hostPort": 7001}]}]},
        "status": {"phase": phase, "podIP": f"10.0.0.{number}", "hostIP": f"10.1.0.{number}", "conditions": conditions},
    }


PODS = [
    create_pod(1), create_pod(2, phase="Pending"), create_pod(3, role="web"), create_pod(4, role="web"),
    create_pod(5, ready="False"), create_pod(6, port="gossip"), create_pod(7, port="99999"), create_pod(8, port="9301"),
]  # fmt: skip
ADDRESSES = ["10.0.0.1", "10.0.0.6:7000", "10.0.0.8:9301"]


def refuse(status: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "status": "Failure", "message": message, "code": status}, status=status)


async def list_pods(request: web.Request) -> web.Response:
    """Return the matching pods among the next two, so that some pages are empty. Throttle each page once."""
    if request.headers.get("Authorization") != f"Bearer {TOKEN}" and not request.get_extra_info("peercert"):
        return refuse(401, "Unauthorized")
    if request.match_info["namespace"] != "infra":
        return refuse(403, 'pods is forbidden: User "agent" cannot list pods')
    if request.headers.get("Accept") != "application/json":
        return refuse(406, "unsupported media type")
    if request.query_string not in request.app[THROTTLED]:
        request.app[THROTTLED].add(request.query_string)
        return web.Response(status=429, headers={"Retry-After": "0"})
    start = {f"a+b/{index}=": index for index in range(len(PODS))}[request.query.get("continue", "a+b/0=")]
    end = start + min(2, int(request.query["limit"]))
    labels = {tuple(term.split("=")) for term in request.query.get("labelSelector", "").split(",") if term}
    items = [
        pod
        for pod in PODS[start:end]
        if labels <= pod["metadata"]["labels"].items()
        and request.query.get("fieldSelector") in (None, f"metadata.name={pod['metadata']['name']}")
    ]
    return web.json_response({"items": items, "metadata": {"continue": f"a+b/{end}="} if end < len(PODS) else {}})


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[int | None]:
    """Start the fake, and write its credentials to `tmp_path`."""
    ca = Ca(tmp_path)
    ca.issue("user")
    Ca(tmp_path, "other")
    (tmp_path / "ca.crt").symlink_to(ca.file)
    (tmp_path / "token").write_text(f"{TOKEN}\n")
    tls = ca.create_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(*ca.issue("api"))
    tls.verify_mode = ssl.CERT_OPTIONAL
    app = web.Application()
    app[THROTTLED] = set()
    app.router.add_get("/api/v1/namespaces/{namespace}/pods", list_pods)
    server = test_utils.TestServer(app)
    await server.start_server(ssl=tls)
    yield server.port
    await server.close()


async def test_service_account_finds_ready_pods_on_all_pages(port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(tmp_path / "token"))
    monkeypatch.setattr(incluster_config, "SERVICE_CERT_FILENAME", str(tmp_path / "ca.crt"))
    environment = {"HOME": str(tmp_path), "KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(port)}
    assert await find_addresses(ENTRY, environment) == ADDRESSES
    one_host = {"host_network": "true", "field_selector": "metadata.name=pod-6"}
    assert await find_addresses(ENTRY | one_host, environment) == ["10.1.0.6:7001"]
    with pytest.raises(RequestFailed, match=r"403: pods is forbidden: .* cannot list pods"):
        await find_addresses({"provider": "k8s"}, environment)


@pytest.mark.parametrize(
    "user",
    [{"token": TOKEN}, {"tokenFile": "token"}, {"client-certificate": "user.pem", "client-key": "user.key"}, {"exec": PLUGIN}],
)
async def test_kubeconfig_user_is_authenticated(port: int, tmp_path: Path, user: dict[str, Any]) -> None:
    assert await find_addresses(ENTRY | {"kubeconfig": write_kubeconfig(tmp_path, port, user, {})}, {}) == ADDRESSES


@pytest.mark.parametrize("source", ["kubeconfig", "plugin"])
async def test_embedded_certificates_leave_no_files(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    texts = [(tmp_path / name).read_text() for name in ("ca.crt", "user.pem", "user.key")]
    ca, certificate, key = (base64.b64encode(text.encode()).decode() for text in texts)
    user: dict[str, Any] = {"client-certificate-data": certificate, "client-key-data": key}
    if source == "plugin":
        status = {"clientCertificateData": texts[1], "clientKeyData": texts[2]}
        output = json.dumps({"apiVersion": PLUGIN_API, "kind": "ExecCredential", "status": status})
        user = {"exec": {"apiVersion": PLUGIN_API, "command": "printf", "args": ["%s", output]}}
    path = write_kubeconfig(tmp_path, port, user, {"certificate-authority": "", "certificate-authority-data": ca})
    for _ in range(2):
        assert await find_addresses(ENTRY, {"KUBECONFIG": f"/missing:{path}"}) == ADDRESSES
        assert not list(temporary.iterdir())


@pytest.mark.parametrize(
    "user", [{"exec": PLUGIN | {"command": "./shell"}}, {"client-certificate": "../user.pem", "client-key": "../user.key"}]
)
async def test_path_is_relative_to_the_kubeconfig_that_has_it(port: int, tmp_path: Path, user: dict[str, Any]) -> None:
    (directory := tmp_path / "users").mkdir()
    (directory / "shell").symlink_to("/bin/sh")
    (directory / "config").write_text(json.dumps({"users": [{"name": "u", "user": user}]}))
    paths = f"{directory / 'config'}:{write_kubeconfig(tmp_path, port, {}, {})}"
    assert await find_addresses(ENTRY, {"KUBECONFIG": paths}) == ADDRESSES


@pytest.mark.parametrize(
    ("user", "cluster", "message"),
    [
        ({"token": "wrong"}, {}, "401: Unauthorized"),
        ({"token": TOKEN}, {"certificate-authority": "other.pem"}, "certificate verify failed"),
        ({"token": TOKEN}, {"tls-server-name": "other.example"}, "certificate verify failed"),
        ({"token": [TOKEN]}, {}, "401: Unauthorized"),
        ({"exec": PLUGIN | {"args": ["-c", f"echo {TOKEN} >&2; exit 1"]}}, {}, "credential plugin in .* failed"),
        ({"token": TOKEN, "exec": None}, {}, "not a valid kubeconfig"),
    ],
)
async def test_unusable_kubeconfig_fails_with_reason(
    port: int, tmp_path: Path, user: dict[str, Any], cluster: dict[str, Any], message: str
) -> None:
    with pytest.raises(RequestFailed, match=message) as caught:
        await find_addresses(ENTRY | {"kubeconfig": write_kubeconfig(tmp_path, port, user, cluster)}, {})
    assert TOKEN not in caught.value.text


async def test_kubeconfig_syntax_error_quotes_no_secret(tmp_path: Path) -> None:
    (tmp_path / "config").write_text(f"token: [{TOKEN}")
    with pytest.raises(RequestFailed, match="not a valid kubeconfig") as caught:
        await find_addresses(ENTRY | {"kubeconfig": str(tmp_path / "config")}, {})
    assert TOKEN not in caught.value.text
