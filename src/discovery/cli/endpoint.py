"""Endpoint of the agent for a command: flags first, then Consul's environment variables.

Source: Consul documentation, "Commands (CLI)"; the precedence of its Go client, as observed.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from discovery.api_client.endpoint import Endpoint, TlsFiles
from discovery.api_client.errors import EndpointError
from discovery.syntax.go_text import parse_bool
from discovery.syntax.user_files import InvalidFile, decode_text

from .errors import CommandError, format_file_error
from .flags import HTTP_OPTIONS, Arguments, Flag, FlagType

AGENT_FLAGS: Final = (
    Flag("http-addr", help="Address and port of the agent's HTTP API, optionally with `http://`, `https://` or `unix://`. "
         "Default: CONSUL_HTTP_ADDR, or http://127.0.0.1:8500.", metavar="address", group=HTTP_OPTIONS),
    Flag("token", help="ACL token for the request. Default: CONSUL_HTTP_TOKEN.", metavar="value", group=HTTP_OPTIONS,
         excludes=("token-file",), is_dispensable=True),
    Flag("token-file", help="File containing the ACL token. Default: CONSUL_HTTP_TOKEN_FILE.", metavar="value",
         group=HTTP_OPTIONS),
    Flag("ca-file", help="File containing trusted CA certificates for TLS. Default: CONSUL_CACERT.", metavar="value",
         group=HTTP_OPTIONS),
    Flag("ca-path", help="Directory containing trusted CA certificates for TLS. Default: CONSUL_CAPATH.", metavar="value",
         group=HTTP_OPTIONS),
    Flag("client-cert", help="File containing the client certificate for TLS. Default: CONSUL_CLIENT_CERT.", metavar="value",
         group=HTTP_OPTIONS),
    Flag("client-key", help="File containing the client certificate's private key. Default: CONSUL_CLIENT_KEY.", metavar="value",
         group=HTTP_OPTIONS),
    Flag("tls-server-name", help="Server name to expect in the agent's certificate. Default: CONSUL_TLS_SERVER_NAME.",
         metavar="value", group=HTTP_OPTIONS),
)  # fmt: skip
"""Flags of commands that the agent itself executes."""

PARTITION: Final = Flag("partition", help="Admin partition to use for the request.", metavar="value", group=HTTP_OPTIONS)
NAMESPACE: Final = Flag("namespace", help="Namespace to use for the request.", metavar="value", group=HTTP_OPTIONS)

SERVER_FLAGS: Final = (
    *AGENT_FLAGS,
    Flag("datacenter", help="Datacenter to send the request to. Default: the agent's datacenter.", metavar="value",
         group=HTTP_OPTIONS),
    Flag("stale", FlagType.BOOL, "Allow any server to respond to a read, not just the leader. Results may be stale.",
         group=HTTP_OPTIONS),
    NAMESPACE,
    PARTITION,
)  # fmt: skip
"""Flags of commands whose response comes from the servers."""

SERVERS_VARIABLE: Final = "DISCOVERY_SERVERS"
"""Environment variable with the URLs of servers, separated by spaces.

If CONSUL_HTTP_ADDR is the first of them, the others are tried when that server does not respond.
"""
_TLS_FLAGS: Final = ("ca-file", "ca-path", "client-cert", "client-key", "tls-server-name")
_DEFAULT_ADDRESS: Final = "127.0.0.1:8500"


def resolve_endpoint(args: Arguments) -> Endpoint:
    """Return the endpoint from flags and environment. Raises `EndpointError`, or `CommandError` for unused TLS flags."""
    settings = _Settings(args, os.environ)
    address = settings.text("http-addr", "CONSUL_HTTP_ADDR") or _DEFAULT_ADDRESS
    scheme, separator, rest = address.partition("://")
    if not separator:
        scheme = "https" if settings.boolean("CONSUL_HTTP_SSL", default=False) else "http"
        rest = address
    if scheme not in ("http", "https", "unix"):
        raise EndpointError(f"Unknown protocol scheme: {scheme}")
    # A command with `-grpc-addr` also uses these flags for gRPC.
    if scheme != "https" and "grpc-addr" not in args.values and (flag := next(filter(args.text, _TLS_FLAGS), "")):
        raise CommandError(f"Cannot specify -{flag} for an address without TLS! Pass -http-addr=https://HOST:PORT.")
    (token, source) = settings.token()
    user = os.environ.get("CONSUL_HTTP_AUTH")
    if scheme == "unix":
        return Endpoint(socket_path=rest, authority=rest.replace("/", "%2F"), token=token, user=user, token_source=source)
    # As in Go, `:8500` is a port of this machine.
    rest = re.sub(r"^(?=:\d)", "127.0.0.1", rest)
    tls = settings.tls() if scheme == "https" else None
    endpoint = Endpoint(tls=tls, token=token, user=user, token_source=source, resolve_tls=settings.tls).move_to(rest.rstrip("/"))
    urls = os.environ.get(SERVERS_VARIABLE, "").split()
    # Any other address is a choice of one agent, or belongs to another cluster.
    if args.text("http-addr") or urls[:1] != [address]:
        return endpoint
    if others := [url for url in urls if not url.startswith(f"{scheme}://")]:
        raise EndpointError(f"{others[0]} in {SERVERS_VARIABLE} does not start with {scheme}://")
    return endpoint._replace(servers=[url.partition("://")[2].rstrip("/") for url in urls])


def resolve_default_endpoint() -> Endpoint:
    """Return the endpoint of a command without flags. Raises `EndpointError`."""
    return resolve_endpoint(Arguments({flag.name: "" for flag in AGENT_FLAGS}, (), frozenset(), ()))


def resolve_tls_files(args: Arguments) -> TlsFiles:
    """Return the TLS settings from flags and environment, even if the HTTP API does not use them."""
    return _Settings(args, os.environ).tls()


class _Settings:
    """Settings from flags and environment variables."""

    def __init__(self, args: Arguments, environment: Mapping[str, str]) -> None:
        self._given = args
        self._environment = environment

    def text(self, flag: str, variable: str) -> str:
        return self._given.text(flag) or self._environment.get(variable, "")

    def boolean(self, variable: str, *, default: bool) -> bool:
        text = self._environment.get(variable, "")
        if not text:
            return default
        try:
            return parse_bool(text)
        except ValueError:
            raise EndpointError(f'could not parse {variable}: "{text}" is neither true nor false') from None

    def token(self) -> tuple[str, str]:
        """Return the token and its source. Flags take precedence over the environment, and files over literal tokens."""
        for source in ("-token-file", "-token", "CONSUL_HTTP_TOKEN_FILE", "CONSUL_HTTP_TOKEN"):
            if text := self._given.text(source[1:]) if source.startswith("-") else self._environment.get(source, ""):
                if not source.lower().endswith("file"):
                    return text, source
                try:
                    token = decode_text(text, Path(text).read_bytes()).strip()
                except OSError as error:
                    raise EndpointError(f"Error loading token file {text} : {format_file_error('open', error)}") from None
                except InvalidFile as error:
                    raise EndpointError(f"Error loading token file {text} : {error}") from None
                if not token.isprintable():
                    reason = "it has several lines or invisible characters; save only the token, as UTF-8"
                    raise EndpointError(f"Error loading token file {text} : {reason}")
                return token, f"{source}={text}" if token else ""
        return "", ""

    def tls(self) -> TlsFiles:
        return TlsFiles(
            ca_file=self.text("ca-file", "CONSUL_CACERT"),
            ca_path=self.text("ca-path", "CONSUL_CAPATH"),
            cert=self.text("client-cert", "CONSUL_CLIENT_CERT"),
            key=self.text("client-key", "CONSUL_CLIENT_KEY"),
            server_name=self.text("tls-server-name", "CONSUL_TLS_SERVER_NAME"),
            verify=self.boolean("CONSUL_HTTP_SSL_VERIFY", default=True),
        )
