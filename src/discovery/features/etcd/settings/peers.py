"""Translation of etcd's settings about its members: their URLs, the start of a cluster, and TLS between them."""

import ipaddress
import os
import socket
import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from discovery.base.identifiers import join_host_port
from discovery.base.limits import MAX_PORT
from discovery.config.addresses import is_ip, is_unspecified
from discovery.config.options import Ports
from discovery.features.etcd.urls import Url, parse_url

from .values import Values, choose

_LISTEN = "listen-peer-urls"
_ADVERTISE = "initial-advertise-peer-urls"
_CLUSTER = "initial-cluster"
_PEER_PORT: Final = 2380
_DEFAULT_URL: Final = f"http://localhost:{_PEER_PORT}"
_FIRST_PORT: Final = 1024
"""Lower ports need privileges."""
_GOSSIP_OFFSET: Final = Ports().serf_lan - _PEER_PORT
_DISCOVERY: Final = ("discovery", "discovery-srv", "discovery-endpoints")
_FILES: Final = {"peer-cert-file": "cert_file", "peer-key-file": "key_file"}
_CLIENT_FILES: Final = ("peer-client-cert-file", "peer-client-key-file")
_ALLOWED_NAMES: Final = ("peer-cert-allowed-cn", "peer-cert-allowed-hostname")
_CA_FILE = "peer-trusted-ca-file"
_CERT_AUTH = "peer-client-cert-auth"


def translate_peers(values: Values, name: str, data_dir: Path) -> None:
    """Translate the settings of the member `name`. Raises `ConfigError`."""
    listen, own = _read_own_urls(values)
    _translate_addresses(values, listen, own)
    with values.reporting(_CLUSTER):
        members = parse_members(values.read_list(_CLUSTER, f"{name}={own}"))
    is_listed = any(_is_same(url, own) for url in members.pop(name, ()))
    # etcd reads the list, or looks the members up, only at its first start.
    is_first_start = not any(os.access(data_dir / directory, os.F_OK) for directory in ("member", "raft"))
    if is_first_start and (lookup := next(filter(values.peek, _DISCOVERY), "")):
        raise values.refuse(lookup, f"is not supported: members are not looked up. Remove it, and list them in {_CLUSTER}")
    if not is_listed:
        problem = f"expected the entry {name}={own}, from name and {_ADVERTISE}"
        if is_first_start:
            raise values.refuse(_CLUSTER, f"does not include this member: {problem}")
        values.warn(_CLUSTER, problem)
    others = [urls[0] for urls in members.values()]
    if is_listed and len({own, *others}) <= len(others):
        raise values.refuse(_CLUSTER, "has the same URL for two members")
    _translate_cluster(values, others, is_listed=is_listed)
    if any(url.has_tls != listen.has_tls for url in (own, *others)):
        problem = f"This member reaches only those with the scheme of {listen}"
        if is_first_start and others:
            raise values.refuse(_CLUSTER, f"has peer URLs with different schemes. {problem}: use one scheme for all")
        values.warn(_CLUSTER, f"the schemes of the peer URLs differ. {problem}")
    # Even with TLS, because clients often have certificates from the same CA.
    values.set("etcd.require_member_add", True, _LISTEN)
    if listen.has_tls:
        _translate_tls(values, [own, *others])
    else:
        unused = (*_FILES, *_CLIENT_FILES, *_ALLOWED_NAMES, _CA_FILE, _CERT_AUTH)
        values.ignore(f"members connect without TLS. Use https:// in {_LISTEN}", *unused)


def find_gossip_port(peer_port: int) -> int:
    """Return the gossip port of a member. It follows from the peer port, so that several members can share an address."""
    return _wrap_port(peer_port + _GOSSIP_OFFSET)


def find_peer_port(gossip_port: int) -> int:
    """Return the peer port from which `gossip_port` follows."""
    return _wrap_port(gossip_port - _GOSSIP_OFFSET)


def _wrap_port(port: int) -> int:
    return _FIRST_PORT + (port - _FIRST_PORT) % (MAX_PORT + 1 - _FIRST_PORT)


def _read_own_urls(values: Values) -> tuple[Url, Url]:
    """Return the URL on which this member listens, and the one under which the others know it."""
    listening = _read_urls(values, _LISTEN, _DEFAULT_URL)
    first = listening[0]
    advertised = _read_urls(values, _ADVERTISE, str(first._replace(host="localhost") if is_unspecified(first.host) else first))
    own = advertised[0]
    # Scripts compare the texts, so `localhost` must stay a name.
    values.set("etcd.advertise_peer_urls", values.read_list(_ADVERTISE, "" if values.peek(_LISTEN) else _DEFAULT_URL), _ADVERTISE)
    listen = max(listening, key=lambda url: (url.port == own.port, url.host == own.host, not _is_loopback(url.host)))
    for name, urls, used in ((_LISTEN, listening, listen), (_ADVERTISE, advertised, own)):
        if unused := [str(url) for url in urls if url != used]:
            values.warn(name, f"{','.join(unused)} has no effect, a server has one address")
    return listen, own


def _read_urls(values: Values, name: str, default: str) -> list[Url]:
    with values.reporting(name):
        return [parse_url(text, allows_any_port=True) for text in values.read_list(name, default) or [default]]


def _translate_addresses(values: Values, listen: Url, own: Url) -> None:
    values.set("bind_addr", listen.host, _LISTEN)
    if listen.port and own.port:
        values.set("ports.server", listen.port, _LISTEN)
        values.set("ports.serf_lan", find_gossip_port(own.port), _ADVERTISE)
        if own.port != listen.port:
            values.set("etcd.advertise_peer_port", own.port, _ADVERTISE)
    else:
        # Test frameworks start single members in this way, several at once.
        with socket.create_server(("", 0)) as server, socket.create_server(("", 0)) as gossip:
            values.set("ports.server", listen.port or server.getsockname()[1], _LISTEN)
            values.set("ports.serf_lan", gossip.getsockname()[1], _LISTEN)
    address = _resolve(own.host)
    if not address or is_unspecified(address):
        values.warn(_ADVERTISE, f"{own.host} is not the address of a host, so the address follows from {_LISTEN}")
        return
    values.set("advertise_addr", address, _ADVERTISE)
    if _is_loopback(address):
        # Members on different loopback addresses would otherwise compete for the ports of HTTP and DNS, if these are opened.
        values.set("client_addr", address, _ADVERTISE)


def _translate_cluster(values: Values, others: list[Url], *, is_listed: bool) -> None:
    with values.reporting("initial-cluster-state"):
        is_new = choose(values.read("initial-cluster-state", "new"), {"new": True, "existing": False})
    # Without the list that a lookup would return, each member would start a cluster of its own.
    is_complete = is_listed and not any(map(values.peek, _DISCOVERY))
    values.ignore(f"members are not looked up. Before a start without data, list them in {_CLUSTER} instead", *_DISCOVERY)
    if is_new and is_complete:
        values.set("bootstrap_expect", len(others) + 1, _CLUSTER)
        values.set("etcd.initial_cluster", values.read_list(_CLUSTER), _CLUSTER)
        values.set("etcd.cluster_name", values.read("initial-cluster-token", "etcd-cluster"), "initial-cluster-token")
    values.set("retry_join", [join_host_port(url.host, find_gossip_port(url.port)) for url in others], _CLUSTER)
    values.set("retry_interval", 5.0, _CLUSTER)


def _translate_tls(values: Values, members: list[Url]) -> None:
    for name, key in _FILES.items():
        if not values.read(name):
            raise values.refuse(name, f"is missing, but https:// in {_LISTEN} needs it")
        values.set(f"tls.internal_rpc.{key}", values.read(name), name)
    for name in filter(values.peek, (*_CLIENT_FILES, *_ALLOWED_NAMES)):
        values.set(f"etcd.{name.replace('-', '_')}", values.read(name) if name in _CLIENT_FILES else values.read_list(name), name)
    ca = values.read(_CA_FILE)
    if values.read_bool(_CERT_AUTH) and not ca:
        raise values.refuse(_CA_FILE, f"is missing, but {_CERT_AUTH} needs it")
    values.set("tls.internal_rpc.ca_file", ca or ssl.get_default_verify_paths().cafile or "", _CA_FILE)
    values.set("tls.internal_rpc.verify_outgoing", True, _CA_FILE)
    if ca:
        # In etcd, a CA alone makes certificates mandatory. They name the host, and not the role of a server.
        values.set("tls.internal_rpc.verify_incoming", True, _CA_FILE)
        values.set("verify_raft_hostname", False, "peer-cert-file")
        values.set("etcd.exchange_gossip_keys", True, _CA_FILE)
    if all(is_ip(url.host) for url in members) and "//localhost:" not in values.peek(_CLUSTER):
        values.set("etcd.verify_peer_address", True, _CA_FILE)
    else:
        values.warn(_CLUSTER, "host names are not compared with the certificates of the members")


def parse_members(entries: Iterable[str]) -> dict[str, list[Url]]:
    """Return the peer URLs of each member. Raises `ValueError`."""
    members: dict[str, list[Url]] = {}
    for entry in entries:
        name, separator, url = entry.partition("=")
        if not separator:
            raise ValueError(f'expected NAME=URL, got "{entry}"')
        members.setdefault(name, []).append(parse_url(url, allows_any_port=True))
    return members


def _is_same(first: Url, second: Url) -> bool:
    return first == second or len({url._replace(host=_resolve(url.host) or url.host) for url in (first, second)}) == 1


def _is_loopback(host: str) -> bool:
    return is_ip(host) and ipaddress.ip_address(host).is_loopback


def _resolve(host: str) -> str:
    """Return an IP address of `host`, preferably IPv4, or empty text."""
    try:
        return host if is_ip(host) else str(min(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))[4][0])
    except OSError, ValueError:
        return ""
