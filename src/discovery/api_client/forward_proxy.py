"""Connections through the proxy of `HTTP_PROXY` or `HTTPS_PROXY`. Source: `ProxyFromEnvironment` in Go's `net/http`."""

import os
import socket
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from discovery.base.identifiers import join_host_port
lazy from discovery.local.checks.http_proxy import find_proxy
lazy from discovery.validation.check_targets import HttpError, Url, parse_url

from .endpoint import Endpoint
from .errors import EndpointError, ProtocolError
lazy from .tls_context import create_client_context


def select_proxy(endpoint: Endpoint) -> Url | None:
    """Return the proxy for an endpoint, or None for a direct connection. Raises `EndpointError`."""
    # Without the variable, a command starts faster if it does not import the rules.
    if endpoint.socket_path or endpoint.connect or f"{endpoint.scheme}_proxy" not in map(str.lower, os.environ):
        return None
    try:
        proxy = find_proxy(parse_url(f"{endpoint.scheme}://{join_host_port(endpoint.host, endpoint.port)}"))
    except HttpError as error:
        raise EndpointError(str(error)) from None
    if proxy and proxy.scheme == endpoint.scheme == "https":
        raise EndpointError("HTTPS_PROXY starts with https://, expected http://. Change it, or add the agent to NO_PROXY")
    return proxy


def create_proxy_headers(proxy: Url) -> dict[str, str]:
    return {"Proxy-Authorization": proxy.authorization} if proxy.authorization else {}


def connect_to_proxy(proxy: Url, endpoint: Endpoint, timeout_seconds: float) -> socket.socket:
    """Return a connection to the proxy. If the endpoint has TLS, it is a tunnel to the endpoint. Raises `OSError`."""
    connection = HTTPConnection(proxy.host, proxy.port, timeout_seconds)
    if proxy.scheme == "https":
        connection = HTTPSConnection(proxy.host, proxy.port, timeout=timeout_seconds, context=create_client_context())
    if endpoint.tls:
        connection.set_tunnel(endpoint.host, endpoint.port, create_proxy_headers(proxy))
    try:
        connection.connect()
    except (OSError, HTTPException) as error:
        connection.close()
        raise ProtocolError(
            f"proxyconnect tcp {join_host_port(proxy.host, proxy.port)}: {getattr(error, 'strerror', None) or error}. "
            f"Check {endpoint.scheme.upper()}_PROXY, or add {endpoint.host} to NO_PROXY"
        ) from None
    return connection.sock
