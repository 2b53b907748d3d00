"""`login -type=oidc`: a login in the browser, whose result arrives at a listener of the command."""

import contextlib
import os
import queue
import secrets
import socket
import socketserver
import sys
import threading
import webbrowser
from http.server import BaseHTTPRequestHandler
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from discovery.api_client.client import Client
from discovery.base.identifiers import join_host_port, split_host_port
from discovery.cli.errors import CommandError

_PATH: Final = "/oidc/callback"
_WAIT_SECONDS: Final = 600.0
"""Time for which the leader keeps an unfinished login."""


class _Listener(socketserver.ThreadingTCPServer):
    """Listener for the redirect. It needs threads, because browsers open connections on which they send nothing."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.state = ""
        self.responses: queue.SimpleQueue[dict[str, str]] = queue.SimpleQueue()
        super().__init__((host, port), _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: _Listener

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        params = dict(parse_qsl(query))
        # Any page in the browser can send requests here. They must neither complete nor end the login.
        is_expected = path == _PATH and secrets.compare_digest(params.get("state", "").encode(), self.server.state.encode())
        self.send_response(200 if is_expected else 400)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(
            b"Close this tab. The terminal shows the result.\n" if is_expected else b"This is not the current login.\n"
        )
        if is_expected:
            self.server.responses.put(params)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the request contains the code."""


def log_in(client: Client, method: str, meta: object, address: str) -> Any:
    """Return the new token. `address` is that of the listener. Raises `CommandError` and `RequestError`."""
    host = ""
    with contextlib.suppress(ValueError):
        host, port = split_host_port(address)
    if not host:
        raise CommandError(f"Invalid -oidc-callback-listen-addr {address!r}, expected HOST:PORT")
    try:
        listener = _Listener(host, port)
    except OSError as error:
        raise CommandError(f"Error listening on {address}: {error.strerror}. Change -oidc-callback-listen-addr.") from None
    common = {"AuthMethod": method, "ClientNonce": secrets.token_hex(32)}
    with listener:
        redirect_uri = f"http://{join_host_port(host, listener.server_address[1])}{_PATH}"
        url = client.post("/v1/acl/oidc/auth-url", {**common, "RedirectURI": redirect_uri, "Meta": meta}).json()["AuthURL"]
        listener.state = dict(parse_qsl(urlsplit(url).query))["state"]
        response = _wait_for_redirect(listener, url)
    if "code" not in response:
        reason = ": ".join(filter(None, map(response.get, ("error", "error_description"))))
        raise CommandError(f"Error logging in: the identity provider rejected the login: {reason!r}")
    body = {**common, "State": listener.state, "Code": response["code"], "Issuer": response.get("iss", "")}
    return client.post("/v1/acl/oidc/callback", body).json()


def _wait_for_redirect(listener: _Listener, url: str) -> dict[str, str]:
    threading.Thread(target=listener.serve_forever, args=(0.05,), daemon=True).start()
    try:
        print(f"Complete the login in your browser:\n\n    {url}\n", file=sys.stderr, flush=True)
        # Without a display, a text browser would hide the URL. Some browsers return only when they are closed.
        if sys.platform == "darwin" or any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"))):
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        return listener.responses.get(timeout=_WAIT_SECONDS)
    except queue.Empty:
        raise CommandError(f"Error logging in: no response from the browser for {_WAIT_SECONDS / 60:g} minutes") from None
    finally:
        listener.shutdown()
