"""Adapter that lets requests call names such as `web.service.consul`. Only this module needs requests."""

import os
from typing import Any
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from urllib3.exceptions import ConnectTimeoutError, ProtocolError

from .resolver import Attempts, Resolver, get_default_resolver
from .services import Address, NoInstance


class _Attempt(requests.PreparedRequest):
    """Copy of a request for one instance. Cookies and redirects use the original."""

    def __init__(self, original: requests.PreparedRequest, attempts: Attempts) -> None:
        vars(self).update(vars(original.copy()))
        try:
            host, port = attempts.choose()
        except NoInstance as error:
            raise requests.ConnectionError(str(error), request=original) from error
        url = urlsplit(original.url or "")
        self.server_name = attempts.host
        self.headers.setdefault("Host", url.netloc.rpartition("@")[2])
        self.headers.pop("Proxy-Authorization", None)
        self.url = url._replace(netloc=str(Address(host, port or (443 if url.scheme == "https" else 80)))).geturl()


class Adapter(HTTPAdapter):
    """Adapter for `requests.Session`. `options` are those of `HTTPAdapter`. Other hosts are called as usual.

    Without an instance, a request raises `requests.ConnectionError`, whose cause is `NoInstance`.
    """

    def __init__(self, resolver: Resolver | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._resolver = resolver or get_default_resolver()
        self._process_id = os.getpid()

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        """Send a request. Raises `requests.RequestException`."""
        if self._process_id != os.getpid():
            # A forked process must not use the connections of its parent.
            self.init_poolmanager(self._pool_connections, self._pool_maxsize, self._pool_block)
            self.proxy_manager = {}
            self._process_id = os.getpid()
        url = urlsplit(request.url or "")
        port = None if (url.scheme, url.port) in (("http", 80), ("https", 443)) else url.port
        attempts = self._resolver.begin(request.method or "", url.hostname or "", port)
        if attempts is None:
            return super().send(request, *args, **options)
        attempts.ready.result()
        while True:
            attempt = _Attempt(request, attempts)
            try:
                response = super().send(attempt, *args, **{**options, "proxies": {}})
            except requests.ConnectionError as error:
                if not _record_failure(request, attempts, error):
                    raise
            else:
                response.url = request.url or ""
                response.request = request
                return response

    def build_connection_pool_key_attributes(
        self, request: requests.PreparedRequest, verify: Any, cert: Any = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Add the name that the certificate must contain. Each name gets its own connections."""
        host, options = super().build_connection_pool_key_attributes(request, verify, cert)
        if isinstance(request, _Attempt) and host["scheme"] == "https":
            options["server_hostname"] = request.server_name
        return host, options


class Session(requests.Session):
    """`requests.Session` with an `Adapter` for HTTP and HTTPS."""

    def __init__(self, resolver: Resolver | None = None) -> None:
        super().__init__()
        adapter = Adapter(resolver)
        for prefix in ("http://", "https://"):
            self.mount(prefix, adapter)


def _record_failure(request: requests.PreparedRequest, attempts: Attempts, error: requests.ConnectionError) -> bool:
    """Return whether to try again. A body from a file or an iterator cannot be sent twice."""
    cause = error.args[0] if error.args else None
    # The error for a refused connection is a subclass of this one.
    if isinstance(getattr(cause, "reason", None), ConnectTimeoutError):
        return attempts.record_failure(was_sent=False)
    can_repeat = isinstance(request.body, bytes | str | None)
    return isinstance(cause, ProtocolError) and can_repeat and attempts.record_failure(was_sent=True)
