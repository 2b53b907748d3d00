"""Address and credentials of the Kubernetes API, from a kubeconfig file or the pod's service account. All functions block.

Source: Kubernetes documentation (kubeconfig v1, client authentication v1, accessing the API from a pod).
"""

import os
import ssl
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import yaml

from discovery.model.identifiers import join_host_port

from .requests import LookupFailed, decode_json

T = TypeVar("T")

SERVICE_ACCOUNT_FOLDER: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_PLUGIN_TIMEOUT_SECONDS: Final = 20.0


class ApiServer(msgspec.Struct, frozen=True):
    """Access to the API. `tls_name` is the name in its certificate, if that is not the host of `url`."""

    url: str
    tls: ssl.SSLContext
    token: str
    tls_name: str | None = None


class _Cluster(msgspec.Struct, rename="kebab"):
    server: str
    certificate_authority: str = ""
    certificate_authority_data: bytes = b""
    insecure_skip_tls_verify: bool = False
    tls_server_name: str = ""


class _Variable(msgspec.Struct):
    name: str
    value: str


class _Plugin(msgspec.Struct, rename="camel"):
    """Program that prints credentials."""

    api_version: str
    command: str
    args: list[str] | None = None
    env: list[_Variable] | None = None


class _PluginCredentials(msgspec.Struct, rename="camel"):
    token: str = ""
    client_certificate_data: str = ""
    client_key_data: str = ""


class _PluginOutput(msgspec.Struct):
    status: _PluginCredentials


class _User(msgspec.Struct, rename="kebab"):
    token: str = ""
    token_file: str = msgspec.field(default="", name="tokenFile")
    client_certificate: str = ""
    client_certificate_data: bytes = b""
    client_key: str = ""
    client_key_data: bytes = b""
    exec: _Plugin | None = None
    auth_provider: Any = None


class _Context(msgspec.Struct):
    cluster: str
    user: str = ""


class _File(msgspec.Struct, rename="kebab"):
    current_context: str = ""
    contexts: list[dict[str, Any]] | None = None
    clusters: list[dict[str, Any]] | None = None
    users: list[dict[str, Any]] | None = None


def find_api_server(kubeconfig: str, environment: Mapping[str, str]) -> ApiServer:
    """Return the API of `kubeconfig`, else of the default files, else of the pod. Raises `LookupFailed` and `OSError`."""
    defaults = environment.get("KUBECONFIG") or f"{environment.get('HOME', '')}/.kube/config"
    paths = [kubeconfig] if kubeconfig else [path for path in defaults.split(os.pathsep) if os.access(path, os.R_OK)]
    if paths:
        return _read_current_context({Path(path).absolute(): _read_file(Path(path)) for path in paths}, environment)
    host, port = environment.get("KUBERNETES_SERVICE_HOST"), environment.get("KUBERNETES_SERVICE_PORT", "")
    if not host or not port.isdecimal():
        raise LookupFailed(f"the agent does not run in a pod, and cannot read {defaults}. Add kubeconfig=PATH to the entry")
    token = (SERVICE_ACCOUNT_FOLDER / "token").read_text().strip()
    tls = ssl.create_default_context(cafile=SERVICE_ACCOUNT_FOLDER / "ca.crt")
    return ApiServer(f"https://{join_host_port(host, int(port))}", tls, token)


def _read_file(path: Path) -> _File:
    try:
        return msgspec.convert(yaml.safe_load(path.read_bytes()) or {}, _File)
    except (yaml.YAMLError, msgspec.ValidationError, ValueError):
        # The parser's message quotes the line, which may contain a secret.
        raise LookupFailed(f'{path} is not a valid kubeconfig file. Check it with "kubectl config view"') from None


def _read_current_context(files: Mapping[Path, _File], environment: Mapping[str, str]) -> ApiServer:
    name = next((file.current_context for file in files.values() if file.current_context), "")
    context, _ = _find_entry(files, "context", name, _Context)
    cluster, folder = _find_entry(files, "cluster", context.cluster, _Cluster)
    authority = cluster.certificate_authority_data or _read_optional(folder, cluster.certificate_authority)
    tls = ssl.create_default_context(cadata=authority.decode("ascii", errors="ignore") or None)
    if cluster.insecure_skip_tls_verify:
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
    token = _load_user(*_find_entry(files, "user", context.user, _User), tls, environment) if context.user else ""
    return ApiServer(cluster.server.rstrip("/"), tls, token, cluster.tls_server_name or None)


def _find_entry(files: Mapping[Path, _File], kind: str, name: str, shape: type[T]) -> tuple[T, Path]:
    """Return the first context, cluster or user with this name, and the folder to which its paths are relative."""
    for path, file in files.items():
        for entry in getattr(file, f"{kind}s") or ():
            if entry.get("name") == name:
                try:
                    return msgspec.convert(entry.get(kind) or {}, shape), path.parent
                except msgspec.ValidationError as error:
                    raise LookupFailed(f'{kind} "{name}" in {path} is invalid: {error}') from None
    raise LookupFailed(f'{kind} "{name}" is not in {", ".join(map(str, files))}. Check current-context')


def _load_user(user: _User, folder: Path, tls: ssl.SSLContext, environment: Mapping[str, str]) -> str:
    """Add the user's certificate to `tls` and return the user's token. Both are optional."""
    if user.auth_provider:
        raise LookupFailed("auth-provider in kubeconfig is not supported. Use a token, a client certificate or exec")
    if user.exec is not None:
        user = _run_plugin(user.exec, folder, environment)
    if certificate := user.client_certificate_data or _read_optional(folder, user.client_certificate):
        # The ssl module reads keys only from files. Only the owner can read this one.
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(certificate + b"\n" + (user.client_key_data or _read_optional(folder, user.client_key)))
            tls.load_cert_chain(file.name, password="")
    return _read_optional(folder, user.token_file).decode().strip() or user.token


def _run_plugin(plugin: _Plugin, folder: Path, environment: Mapping[str, str]) -> _User:
    request = {"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": {"interactive": False}}
    variables = {**environment, **{variable.name: variable.value for variable in plugin.env or ()}}
    variables["KUBERNETES_EXEC_INFO"] = msgspec.json.encode(request).decode()
    command = [str(folder / plugin.command) if "/" in plugin.command else plugin.command, *(plugin.args or ())]
    try:
        result = subprocess.run(
            command, env=variables, input=b"", capture_output=True, timeout=_PLUGIN_TIMEOUT_SECONDS, check=True
        )
    except subprocess.SubprocessError:
        # Its arguments and output may contain secrets.
        raise LookupFailed(f"credential plugin {plugin.command} failed or timed out. Run it by hand to see why") from None
    found = decode_json(result.stdout, _PluginOutput, plugin.command).status
    return _User(
        found.token,
        client_certificate_data=found.client_certificate_data.encode(),
        client_key_data=found.client_key_data.encode(),
    )


def _read_optional(folder: Path, name: str) -> bytes:
    return (folder / name).read_bytes() if name else b""
