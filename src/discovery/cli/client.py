"""API client of a command: its settings come from flags, and its errors say which flags to change."""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

from discovery.api_client.client import Advisor, Client, RequestError, StatusError
from discovery.api_client.endpoint import Endpoint
from discovery.base.error_kinds import ErrorKind

from .empty_results import SET_TOKEN
from .endpoint import resolve_endpoint
from .errors import CommandError
from .flags import Arguments, program_name

_SCOPE: Final = {"datacenter": "dc", "namespace": "ns", "partition": "partition"}
_WITHOUT_TOKEN: Final = ("/v1/acl/bootstrap", "/v1/acl/login")
"""API paths that need no token. If a request to one of them is rejected, advice to pass a token would not help."""
_SET_CA: Final = "Set -ca-file or CONSUL_CACERT to the cluster's CA certificate."
_TLS_ADVICE: Final = {
    "certificate required": "The agent requires a client certificate. "
    "Set -client-cert and -client-key, or CONSUL_CLIENT_CERT and CONSUL_CLIENT_KEY.",
    "unknown ca": "The agent does not trust the client certificate. Set -client-cert to one from the cluster's CA.",
    "unable to get local issuer": _SET_CA,
    "self-signed": _SET_CA,
    "mismatch": "Set -tls-server-name or CONSUL_TLS_SERVER_NAME to a name in the agent's certificate.",
    "wrong version number": "This port does not use TLS. Set -http-addr to the HTTPS port, or use http://.",
}
"""Advice for the user after a TLS error. The key is a text that occurs in OpenSSL's error message."""


class CommandAdvisor(Advisor):
    """Advice that names the flags and environment variables to set."""

    connection_refused = "Is an agent running there? If it listens elsewhere, set -http-addr"
    no_failover = "This request changes only one agent. To send it to another one, set -http-addr."

    def explain_status(self, client: Client, path: str, error: StatusError, /) -> str:
        source = client.endpoint.token_source
        if error.status != 403 or source is None:
            return ""
        is_self_missing = path == "/v1/acl/token/self" and error.kind is ErrorKind.ACL_OBJECT_MISSING
        is_unknown = is_self_missing or error.kind is ErrorKind.TOKEN_UNKNOWN
        is_denied = error.kind in (ErrorKind.PERMISSION_DENIED, ErrorKind.TOKEN_UNCHECKED)
        if source and is_unknown:
            return f"The token from {source} is unknown, deleted or expired. Set it to the SecretID of a token of this cluster."
        if not source and (is_unknown or (is_denied and path not in _WITHOUT_TOKEN)):
            if _needs_bootstrap(client):
                return f'No token exists yet: the ACLs must be bootstrapped first. Run "{program_name()} acl bootstrap".'
            return f"No token was given. {SET_TOKEN}"
        return ""

    def explain_tls_error(self, endpoint: Endpoint, reason: str, /) -> str:
        if endpoint.token_source is None:
            return ""
        return next((text for cause, text in _TLS_ADVICE.items() if cause in reason), "")


def _needs_bootstrap(client: Client) -> bool:
    """Return whether the ACLs were never bootstrapped. The servers say so only to a request with an unknown token."""
    probe = client.with_token(os.urandom(16).hex())
    try:
        probe.get("/v1/acl/policies")
    except RequestError as error:
        return isinstance(error, StatusError) and error.kind is ErrorKind.NEEDS_BOOTSTRAP
    return False


def create_client(args: Arguments) -> Client:
    """Return a client for the flags of `endpoint` and the environment. Raise `CommandError` or `EndpointError`."""
    scope = {name: args.text(flag) for flag, name in _SCOPE.items() if flag in args.values}
    stale = "stale" in args.values and args.flag("stale")
    return Client(resolve_endpoint(args), scope, stale=stale, empty_results=args.empty_results, advisor=CommandAdvisor())


@contextlib.contextmanager
def error_context(text: str, code: int = 1) -> Iterator[None]:
    """Catch a `RequestError` within this context, and raise a `CommandError` whose text starts with `text`."""
    try:
        yield
    except RequestError as error:
        raise CommandError(f"{text}: {error}", code) from None
