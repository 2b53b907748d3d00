"""Addresses of the ready pods that match selectors (`provider=k8s`).

Source: Kubernetes API reference (list pods, retrieving large result sets in chunks); Consul documentation (cloud auto-join).
"""

import asyncio
import base64
import logging
import os
import re
import ssl
import urllib.request
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp
import msgspec
import yaml
from kubernetes_asyncio.client import ApiClient, Configuration, CoreV1Api
from kubernetes_asyncio.config import ConfigException, incluster_config, kube_config
from kubernetes_asyncio.config.exec_provider import ExecProvider

from discovery.api_client.tls_context import create_client_context
from discovery.base.backoff import read_retry_after
from discovery.base.errors import RequestFailed
from discovery.base.identifiers import join_host_port
from discovery.base.limits import MAX_PORT
from discovery.syntax.go_text import parse_bool
from discovery.tasks import ThreadPool
from discovery.telemetry import fields
from discovery.tls_contexts import provide_file

_log = logging.getLogger("discovery.cloud")

_PORT_ANNOTATION: Final = "consul.hashicorp.com/auto-join-port"
_MAX_RESPONSE_BYTES: Final = 64 << 20
_READ_BUFFER_BYTES: Final = 2 << 20
"""Buffer for one event of a watch. Kubernetes stores objects of up to 1.5 MiB."""
_CREDENTIALS_SECONDS: Final = 120.0
_MAX_RETRIES: Final = 10
_MAX_RETRY_SECONDS: Final = 60
_THREADS: Final = ThreadPool("kubeconfig", 4)


async def find_addresses(parameters: Mapping[str, str]) -> list[str]:
    """Return the addresses, each with an optional port. Raises `RequestFailed`, and `OSError` for an unreadable file."""
    host_network = parse_bool(parameters.get("host_network", "false"))
    query: dict[str, Any] = {name: parameters[name] for name in ("label_selector", "field_selector") if name in parameters}
    addresses: list[str] = []
    async with await create_client(parameters.get("kubeconfig", "")) as client:
        while True:
            page = await _fetch_page(client, parameters.get("namespace", "default"), query)
            addresses += filter(None, (_find_address(pod, host_network=host_network) for pod in page["items"] or ()))
            query["_continue"] = page.get("metadata", {}).get("continue")
            if not query["_continue"]:
                return addresses


async def create_client(kubeconfig: str) -> ApiClient:
    """Read the credentials, and return a client that the caller must close.

    The library reads files and starts credential plugins inside its coroutines, so they run on a temporary event loop in a
    thread. An HTTP session works only on the loop that created it, so the client then gets a new session.
    """
    client, context = await _THREADS.run(lambda: asyncio.run(_load_client(kubeconfig)))
    connector = aiohttp.TCPConnector(ssl=context)
    client.rest_client.pool_manager = aiohttp.ClientSession(connector=connector, read_bufsize=_READ_BUFFER_BYTES)
    client.set_default_header("Accept", "application/json")
    return client


async def _load_client(kubeconfig: str) -> tuple[ApiClient, ssl.SSLContext]:
    """Return a client whose session is closed, and the TLS context for its next session. Blocks."""
    with ExitStack() as files:
        # Cancelling the caller does not reach this loop, so a plugin that hangs would occupy the thread forever.
        configuration = await asyncio.wait_for(_configure(kubeconfig, files), _CREDENTIALS_SECONDS)
        context = create_client_context(
            ca_file=configuration.ssl_ca_cert,
            cert_file=configuration.cert_file or "",
            key_file=configuration.key_file or "",
            verify=configuration.verify_ssl,
        )
    # The library would read these files for a context of its own, which is never used.
    configuration.ssl_ca_cert = configuration.cert_file = configuration.key_file = None
    async with ApiClient(configuration) as client:
        return client, context


async def _configure(kubeconfig: str, files: ExitStack) -> Configuration:
    """Return the access to the API of `kubeconfig`, else of the default files, else of the pod.

    Its certificates and keys may be in temporary files, which last as long as `files`.
    """
    configuration = Configuration()
    wanted = kubeconfig or os.environ.get("KUBECONFIG") or os.path.expanduser("~/.kube/config")  # noqa: ASYNC240 (no file access)
    if paths := os.pathsep.join(path for path in wanted.split(os.pathsep) if os.access(path, os.R_OK)):
        await _load_kubeconfig(paths, configuration, files)
    elif kubeconfig or not os.environ.get("KUBERNETES_SERVICE_HOST"):
        raise RequestFailed(f"cannot read {wanted}. Outside of a pod, the entry needs kubeconfig=PATH with a readable file")
    else:
        try:
            incluster_config.load_incluster_config(configuration, try_refresh_token=False)
        except ConfigException as error:
            raise RequestFailed(f"cannot use the service account of the pod: {error}") from None
    # A file with a token may end with a newline, which a header must not contain.
    configuration.api_key = {name: token.strip() for name, token in configuration.api_key.items()}
    # A proxy cannot reach the IP address of the own cluster.
    url = urlsplit(str(configuration.host))
    configuration.trust_env = False
    is_remote = url.scheme == "https" and not re.fullmatch(r"localhost|[\d.]+|.*:.*", url.hostname or "")
    if is_remote and not configuration.proxy and not urllib.request.proxy_bypass(url.netloc):
        configuration.proxy = urllib.request.getproxies().get("https")
    return configuration


class _Loader(kube_config.KubeConfigLoader):
    """Loader that reads paths as kubectl does, and keeps no files.

    The library would copy embedded certificates to temporary files once, and fail forever after something has deleted them.
    Source: `ResolveLocalPaths` and `GetAuthInfoFileReferences` in client-go; Kubernetes documentation (credential plugins).
    """

    async def resolve(self, files: ExitStack) -> None:
        """Run the credential plugin, and replace each certificate and key by an absolute path. Blocks."""
        user = self._user or kube_config.ConfigNode("user", {})
        if "exec" in user:
            plugin: Any = user["exec"]
            if os.sep in plugin["command"]:
                plugin.value["command"] = _resolve_path(user, plugin["command"])
            status = await ExecProvider(plugin).run()
            del user.value["exec"]
            if token := status.get("token"):
                user.value["token"] = token
            if status.get("clientCertificateData"):
                for name, field in (("client-certificate", "clientCertificateData"), ("client-key", "clientKeyData")):
                    user.value[f"{name}-data"] = base64.b64encode(status.get(field, "").encode())
        entries: Any = ((self._cluster, "certificate-authority"), (user, "client-certificate"), (user, "client-key"))
        for entry, name in entries:
            path = entry.value.pop(name, None)
            if data := entry.value.pop(f"{name}-data", None):
                path = files.enter_context(provide_file(base64.b64decode(data)))
            if path:
                entry.value[name] = _resolve_path(entry, path)


def _resolve_path(entry: kube_config.ConfigNode, path: str) -> str:
    """Return the absolute form of a path, which is relative to the file that has `entry`."""
    return os.path.abspath(os.path.join(os.path.dirname(entry.path or ""), path))


async def _load_kubeconfig(paths: str, configuration: Configuration, files: ExitStack) -> None:
    try:
        merged = kube_config.KubeConfigMerger(paths)
        # For kubectl the first file with a current context decides, for the library the last one.
        context = next(filter(None, (file.get("current-context") for file in merged.config_files.values())), None)
        loader = _Loader(merged.config, context, config_base_path=None)
        await loader.resolve(files)
        await loader.load_and_set(configuration)
    except (ConfigException, yaml.YAMLError, TypeError, ValueError) as error:
        # The library's texts quote the user's entry and the plugin's output, which contain secrets.
        if str(error).startswith("exec:"):
            raise RequestFailed(f"the credential plugin in {paths} failed. Run it manually to see why") from None
        raise RequestFailed(f'{paths} is not a valid kubeconfig file. Check it with "kubectl get pods"') from None


async def send_request(call: Callable[..., Awaitable[Any]], **query: object) -> aiohttp.ClientResponse:
    """Call a method of the library, and return the unread response. Repeat a throttled request as often as client-go does."""
    retries = 0
    while True:
        response: aiohttp.ClientResponse = await call(_preload_content=False, **query)
        seconds = read_retry_after(response.status, response.headers)
        if seconds is None or retries == _MAX_RETRIES:
            return response
        response.release()
        retries += 1
        await asyncio.sleep(min(seconds, _MAX_RETRY_SECONDS))


async def _fetch_page(client: ApiClient, namespace: str, query: Mapping[str, Any]) -> Any:
    """Return a list of pods as JSON. To build the library's objects would block the event loop much longer."""
    host = urlsplit(str(client.configuration.host)).hostname
    content = bytearray()
    try:
        list_pods = CoreV1Api(client).list_namespaced_pod
        response = await send_request(list_pods, namespace=namespace, limit=100, _request_timeout=20, **query)
        async for chunk in response.content.iter_any():
            content += chunk
            if len(content) > _MAX_RESPONSE_BYTES:
                raise RequestFailed(f"response of {host} has more than {_MAX_RESPONSE_BYTES} bytes")
    except aiohttp.ClientError as error:
        raise RequestFailed(f"request to {host} failed: {describe_client_error(error)}") from None
    if response.status != 200:
        reason = msgspec.json.decode(content).get("message") if response.content_type == "application/json" else response.reason
        raise RequestFailed(f"{host} returned status {response.status}: {reason!s:.400}")
    return msgspec.json.decode(content)


def describe_client_error(error: Exception) -> str:
    # Other texts than those of the connection contain URLs, and so the password of a proxy.
    return str(error) if isinstance(error, aiohttp.ClientConnectorError) else type(error).__name__


def _find_address(pod: Any, *, host_network: bool) -> str:
    """Return the address of a pod, or an empty string if it has none or is not ready."""
    status = pod.get("status", {})
    metadata = pod["metadata"]
    is_ready = all(each["status"] == "True" for each in status.get("conditions", ()) if each["type"] == "Ready")
    address_field = "hostIP" if host_network else "podIP"
    host: str = status.get(address_field, "") if is_ready and status.get("phase") == "Running" else ""
    wanted = metadata.get("annotations", {}).get(_PORT_ANNOTATION)
    if not host or not wanted:
        return host
    if re.fullmatch(r"[0-9]{1,5}", wanted) and 0 < int(wanted) <= MAX_PORT:
        return join_host_port(host, int(wanted))
    for port in (port for container in pod["spec"]["containers"] for port in container.get("ports", ())):
        if port.get("name") == wanted and (number := port.get("hostPort" if host_network else "containerPort")):
            return join_host_port(host, number)
    values = fields(pod=metadata["name"], annotation=_PORT_ANNOTATION, value=wanted)
    _log.warning("pod skipped, set its annotation to a port number or to the name of one of its ports", extra=values)
    return ""
