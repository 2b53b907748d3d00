"""Check of the agent's DNS, by a lookup of the servers, which every catalog has."""

import ipaddress
import secrets
import socket
from typing import Final
from urllib.parse import urlsplit

from discovery.api_client.client import RequestError
from discovery.base.identifiers import join_host_port
from discovery.config.addresses import is_unspecified
from discovery.dns.wire import HEADER, INSPECTS, MAX_UDP_BYTES, NOERROR, NXDOMAIN, RCODE, RD, SRV, encode_query, is_response_to
from discovery.model.records import CONSUL_SERVICE
from discovery.validation.dns_names import explain_service_name, parse_name

from .findings import Finding, Findings, Level, confirm_error
from .target import Target

_MAX_OTHER_SERVICES: Final = 10
_SET_TOKEN: Final = (
    'Set acl.tokens.dns to a token that may read node_prefix "" and service_prefix "", and run "discovery reload". '
    "If no application uses DNS here, set ports.dns = -1."
)


def check_lookup(target: Target) -> Findings:
    if not target.description:
        return
    urls = [urlsplit(url) for url in target.description["DebugConfig"].get("DNSAddrs") or () if url.startswith("udp://")]
    if not urls:
        yield Finding(Level.SKIPPED, "The agent does not serve DNS over UDP.")
        return
    host = urls[0].hostname or ""
    port = urls[0].port or 0
    agent_host = target.client.endpoint.host
    is_local = bool(target.options or target.client.endpoint.socket_path or target.find_data_dir())
    if is_unspecified(host):
        loopback = "::1" if ":" in host else "127.0.0.1"
        host = loopback if is_local else agent_host
    elif not is_local and _is_loopback(host) and not _is_loopback(agent_host):
        yield Finding(Level.SKIPPED, "The agent serves DNS only on localhost.", "Run this command on its host.")
        return
    if target.has_leader():
        yield confirm_error(lambda: _look_up_servers(target, (host, port), is_local=is_local))
    else:
        yield Finding(Level.SKIPPED, "DNS cannot be tested without a leader.")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _look_up_servers(target: Target, address: tuple[str, int], *, is_local: bool) -> Finding:
    suffix = ".service." + target.description["DebugConfig"]["DNSDomain"].strip(".")
    name = CONSUL_SERVICE + suffix
    dns = f"DNS at {join_host_port(*address)}"
    try:
        code = _query(target, address, name)
        other = _find_resolved_service(target, address, suffix) if code == NXDOMAIN else ""
    except OSError as error:
        text = f"{dns} does not respond: {error.strerror or error}."
        if not is_local:
            return Finding(Level.SKIPPED, text, "Run this command on the agent's host, with its options.")
        return Finding(Level.ERROR, text, f"Allow UDP port {address[1]} in the firewall, and check the log.", is_symptom=True)
    if code == NOERROR:
        return Finding(Level.OK, f"{dns} resolves {name}.")
    if code != NXDOMAIN and not (target.has_acls and target.is_dns_token_denied()):
        action = 'For the reason, search the agent log for "DNS lookup failed".'
        return Finding(Level.ERROR, f"{dns} failed to resolve {name}.", action, is_symptom=True)
    if other:
        return Finding(Level.OK, f"{dns} resolves {other}, but not {name}.")
    text = f"{dns} says that {name} does not exist" if code == NXDOMAIN else f"{dns} failed to resolve {name}"
    if not target.has_acls or _are_servers_unhealthy(target):
        return Finding(Level.WARNING, f"{text}: no server is healthy in the catalog.", '"discovery status" shows their checks.')
    if target.options and not target.options.acl.tokens.dns and not target.is_set_over_api("dns"):
        return Finding(Level.ERROR, f"{text}: acl.tokens.dns is not set, and DNS cannot read it without that token.", _SET_TOKEN)
    cause = "the running agent has no acl.tokens.dns, or one that cannot read this service and its nodes"
    return Finding(Level.ERROR, f"{text}: {cause}.", _SET_TOKEN, is_symptom=True)


def _are_servers_unhealthy(target: Target) -> bool:
    """Return whether the caller sees servers in the catalog, but no passing one."""
    path = f"/v1/health/service/{CONSUL_SERVICE}"
    try:
        return bool(target.client.get(path).json()) and not target.client.get(path, {"passing": True}).json()
    except RequestError:
        # The check of the agent reports an unusable token of the caller.
        return False


def _find_resolved_service(target: Target, address: tuple[str, int], suffix: str) -> str:
    """Return the name of another service that DNS finds, because its token may be limited on purpose. Raise `OSError`."""
    try:
        services = target.client.get("/v1/catalog/services").json()
    except RequestError:
        return ""
    names = [service + suffix for service in services if not explain_service_name(service)][:_MAX_OTHER_SERVICES]
    return next((name for name in names if _query(target, address, name) == NOERROR), "")


def _query(target: Target, address: tuple[str, int], name: str) -> int:
    """Return the response code for a name. Raise `OSError`."""
    query = encode_query(secrets.randbits(16), parse_name(name), SRV, RD | INSPECTS)
    family, kind, _, _, peer = socket.getaddrinfo(*address, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as connection:
        connection.settimeout(target.client.timeout_seconds)
        connection.connect(peer)
        connection.send(query)
        response = connection.recv(MAX_UDP_BYTES)
    if not is_response_to(response, query):
        raise OSError("the reply is not a response to the query")
    return int(HEADER.unpack_from(response)[1] & RCODE)
