"""Translation of etcd's YAML configuration file into settings (`-etcd-config`).

Source: etcd's documentation (configuration options), and the behaviour of etcd 3.5.
"""

import ipaddress
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from discovery.model.duration import Duration
from discovery.model.identifiers import join_host_port
from discovery.model.urls import Url, parse_url

from .addresses import is_ip, is_unspecified
from .decode import Decoded, Setting
from .options import Ports
from .read import read_text
from .tree import ConfigError, format_location

_SECTIONS: Final = {"client-transport-security": "", "peer-transport-security": "peer-"}
"""Sections, and the prefix that their keys have at the top level."""
_DEFAULT_PEER_URL: Final = "http://localhost:2380"
_PORT_STEP: Final = 10
"""Distance between the ports of members that share an address."""
_CLOSED_PORTS: Final = {"ports.http": -1, "ports.dns": -1, "ports.serf_wan": -1}
"""Ports that etcd lacks and that members do not need. A snapshot from the HTTP port would avoid etcd's authentication."""


def _parse_list(text: str) -> list[str]:
    return [part.strip() for part in text.split(",") if part.strip()]


def _parse_number(text: str) -> int:
    if not text.removeprefix("-").isdecimal():
        raise ValueError(f'expected a whole number, got "{text}"')
    return int(text)


def _parse_duration(units_per_second: float) -> Callable[[str], float]:
    """Return a parser for durations such as `5s`, and for numbers in the given unit."""
    return lambda text: int(text) / units_per_second if text.isdecimal() else Duration.parse(text).seconds


def _parse_choice(choices: Mapping[str, object]) -> Callable[[str], object]:
    def parse(text: str) -> object:
        if text not in choices:
            raise ValueError(f'expected one of {", ".join(choices)}, got "{text}"')
        return choices[text]

    return parse


_parse_bool: Final = _parse_choice({"true": True, "false": False})
_BLOCK_KEYS: Final[Mapping[str, Callable[[str], object]]] = {
    "listen-client-urls": _parse_list,
    "advertise-client-urls": _parse_list,
    "listen-metrics-urls": _parse_list,
    "metrics": str,
    "wal-dir": str,
    "heartbeat-interval": _parse_duration(1e3),
    "election-timeout": _parse_duration(1e3),
    "quota-backend-bytes": _parse_number,
    "auto-compaction-mode": str,
    "auto-compaction-retention": str,
    "max-request-bytes": _parse_number,
    "max-txn-ops": _parse_number,
    "grpc-keepalive-min-time": _parse_duration(1e9),
    "grpc-keepalive-interval": _parse_duration(1e9),
    "grpc-keepalive-timeout": _parse_duration(1e9),
    "watch-progress-notify-interval": _parse_duration(1e9),
    "auth-token-ttl": _parse_duration(1),
    "bcrypt-cost": _parse_number,
    "cert-file": str,
    "key-file": str,
    "trusted-ca-file": str,
    "client-cert-auth": _parse_bool,
    "enable-grpc-gateway": _parse_bool,
}
"""Keys that the `etcd` block has under the same name, with underscores."""
_LOG_LEVELS: Final = {"debug": "debug", "info": "info", "warn": "warn", "error": "error", "panic": "error", "fatal": "error"}
_AGENT_KEYS: Final[Mapping[str, tuple[str, Callable[[str], object]]]] = {
    "name": ("node_name", str),
    "data-dir": ("data_dir", str),
    "snapshot-count": ("raft_snapshot_threshold", _parse_number),
    "log-level": ("log_level", _parse_choice(_LOG_LEVELS)),
    "cipher-suites": ("tls_cipher_suites", str),
    "tls-min-version": ("tls_min_version", _parse_choice({"TLS1.2": "tls12", "TLS1.3": "tls13"})),
}
_ZERO_IS_DEFAULT: Final = ("max-request-bytes", "max-txn-ops", "watch-progress-notify-interval", "auth-token-ttl", "bcrypt-cost")
_REFUSED: Final = {
    ("auto-tls",): "certificates are not generated. Remove it, and set the files of a certificate",
    ("crl-file",): "revocation lists are not checked. Remove it, and replace the authority",
    ("allowed-cn", "allowed-hostname"): "all certificates of the authority are accepted. Remove it, and use a separate authority",
    ("cors",): "remove it, and list the origins in http_config.allowed_origins",
    ("host-whitelist",): "remove it, and require client certificates",
    ("discovery", "discovery-srv", "discovery-endpoints"): "members are not looked up. List them in initial-cluster",
    ("force-new-cluster",): 'remove it, and use "discovery operator recover"',
    ("proxy",): "there is no proxy mode. Point the clients to the servers",
}
"""Endings of keys that must not be ignored, and the advice."""
_SWITCHED_OFF: Final = ("false", "off", "*")


class _Value(NamedTuple):
    text: str
    location: str


def read_etcd_file(path: Path, *, dev: bool) -> Decoded:
    """Return the settings of a server that behaves as the file describes. Raises `ConfigError`."""
    decoded = _Translation(path, _read_values(path)).run()
    if dev:
        decoded.settings.pop("bootstrap_expect", None)
    return decoded


def _read_values(path: Path) -> dict[str, _Value]:
    """Return the values that are not empty, by the name that each key has as a flag of etcd."""
    source = read_text(path)
    values: dict[str, _Value] = {}
    try:
        for name, node in _list_entries(yaml.compose(source, yaml.SafeLoader), ""):
            value = _Value(_format_node(node), format_location(str(path), source, node.start_mark.index))
            if value.text and values.setdefault(name, value).text != value.text:
                raise ConfigError(f"{name} has two different values, remove one ({values[name].location}, {value.location})")
    except (yaml.YAMLError, RecursionError) as error:
        raise ConfigError(f"failed to parse {path}: {error}") from None
    return values


def _list_entries(mapping: yaml.Node | None, prefix: str) -> Iterator[tuple[str, yaml.Node]]:
    if not isinstance(mapping, yaml.MappingNode):
        raise yaml.YAMLError('expected YAML with lines such as "name: etcd-1"')
    for key, node in mapping.value:
        name = _format_node(key)
        if name == "<<":
            yield from _list_entries(node, prefix)
        elif name in _SECTIONS and _format_node(node):
            yield from _list_entries(node, _SECTIONS[name])
        else:
            yield prefix + name.removeprefix(prefix).removeprefix("experimental-"), node


def _format_node(node: yaml.Node) -> str:
    """Return a value as the text that a flag would have."""
    if isinstance(node, yaml.SequenceNode):
        return ",".join(map(_format_node, node.value))
    if isinstance(node, yaml.MappingNode):
        return ",".join(f"{_format_node(key)}={_format_node(value)}" for key, value in node.value)
    if node.tag.endswith(":bool"):
        return "true" if node.value.lower() in ("true", "yes", "on") else "false"
    return "" if node.tag.endswith(":null") else str(node.value)


class _Translation:
    """Translation of one file. Keys that no step reads are refused or named in a warning."""

    def __init__(self, path: Path, values: Mapping[str, _Value]) -> None:
        self._path = path
        self._values = values
        self._unread = dict(values)
        self._result = Decoded()

    def run(self) -> Decoded:
        self._refuse_unsupported()
        name = self._read("name", "default")
        defaults = {"server": True, "etcd.enabled": True, "node_name": name, "data_dir": f"{name}.etcd"}
        for key, value in (defaults | _CLOSED_PORTS | {"etcd.election_timeout": 1.0}).items():
            self._set(key, value, "")
        self._translate_simple_keys()
        self._translate_token_type()
        own = self._translate_peer_urls()
        with self._reporting("initial-cluster"):
            members = _parse_members(self._read("initial-cluster", f"{name}={own}"), name, own)
        self._translate_cluster(own, members)
        self._translate_peer_tls(own, members)
        self._result.warnings.extend(f"{key} has no effect ({value.location})" for key, value in self._unread.items())
        return self._result

    def _read(self, name: str, default: str = "") -> str:
        self._unread.pop(name, None)
        return self._values[name].text if name in self._values else default

    def _locate(self, name: str) -> str:
        return self._values[name].location if name in self._values else str(self._path)

    def _set(self, key: str, value: object, source: str) -> None:
        self._result.settings[key] = Setting(value, self._locate(source), alias=source)

    @contextmanager
    def _reporting(self, name: str) -> Iterator[None]:
        """Convert a `ValueError` into a `ConfigError` about this key of the file."""
        try:
            yield
        except ValueError as error:
            raise ConfigError(f"{name}: {error} ({self._locate(name)})") from None

    def _refuse_unsupported(self) -> None:
        for name in self._values:
            for endings, advice in _REFUSED.items():
                if name.endswith(endings) and name != "discovery-proxy" and self._read(name) not in _SWITCHED_OFF:
                    raise ConfigError(f"{name} is not supported: {advice} ({self._locate(name)})")

    def _translate_simple_keys(self) -> None:
        block = {name: (f"etcd.{name.replace('-', '_')}", parse) for name, parse in _BLOCK_KEYS.items()}
        for name, (key, parse) in {**block, **_AGENT_KEYS}.items():
            with self._reporting(name):
                if (text := self._read(name)) and (parse(text) or name not in _ZERO_IS_DEFAULT):
                    self._set(key, parse(text), name)

    def _translate_token_type(self) -> None:
        kind, _, parameters = self._read("auth-token", "simple").partition(",")
        with self._reporting("auth-token"):
            if not _parse_choice({"simple": False, "jwt": True})(kind):
                return
            for parameter in _parse_list(parameters):
                if parameter.startswith("ttl="):
                    self._set("etcd.auth_token_ttl", Duration.parse(parameter.removeprefix("ttl=")).seconds, "auth-token")
        self._result.warnings.append(
            "auth-token: the keys for JWT have no effect. Servers sign tokens with a key of the cluster, "
            f"and ttl counts from the last use ({self._locate('auth-token')})"
        )

    def _read_first_url(self, name: str, default: str) -> Url:
        first, _, others = self._read(name, default).partition(",")
        if others:
            self._result.warnings.append(f"{name}: {others} has no effect, a server has one address ({self._locate(name)})")
        with self._reporting(name):
            return parse_url(first.strip())

    def _translate_peer_urls(self) -> Url:
        """Set the address of the server port, and return the URL under which the other members know it."""
        listen_key, advertise_key = "listen-peer-urls", "initial-advertise-peer-urls"
        listen = self._read_first_url(listen_key, _DEFAULT_PEER_URL)
        own = self._read_first_url(
            advertise_key, str(listen._replace(host="localhost") if is_unspecified(listen.host) else listen)
        )
        with self._reporting(advertise_key):
            if (own.has_tls, own.port) != (listen.has_tls, listen.port):
                raise ValueError(f"expected the same scheme and port as in {listen_key}, which is {listen}")
            address = _resolve(own.host)
        self._set("bind_addr", listen.host, listen_key)
        self._set("ports.server", listen.port, listen_key)
        self._set("advertise_addr", address, advertise_key)
        if ipaddress.ip_address(address).is_loopback:
            # Members on different loopback addresses would otherwise compete for the ports of HTTP and DNS, if these are opened.
            self._set("client_addr", address, advertise_key)
        return own

    def _translate_cluster(self, own: Url, members: list[Url]) -> None:
        with self._reporting("initial-cluster-state"):
            is_new = _parse_choice({"new": True, "existing": False})(self._read("initial-cluster-state", "new"))
        if is_new:
            self._set("bootstrap_expect", len(members), "initial-cluster")
            self._set("etcd.cluster_name", self._read("initial-cluster-token", "etcd-cluster"), "initial-cluster-token")
        others = [join_host_port(url.host, Ports().serf_lan + _find_port_offset(url, members)) for url in members if url != own]
        self._set("retry_join", others, "initial-cluster")
        self._set("retry_interval", 5.0, "initial-cluster")
        if offset := _find_port_offset(own, members):
            port = Ports().serf_lan + offset
            self._set("ports.serf_lan", port, "initial-cluster")
            self._result.warnings.append(f"several members have the address {own.host}, so ports.serf_lan defaults to {port}")

    def _translate_peer_tls(self, own: Url, members: list[Url]) -> None:
        with self._reporting("peer-client-cert-auth"):
            if _parse_bool(self._read("peer-client-cert-auth", "false")) and not own.has_tls:
                raise ValueError("certificates need TLS, use https:// in the peer URLs")
        if not own.has_tls:
            self._set("etcd.require_member_add", True, "listen-peer-urls")
            return
        for name, key in (("peer-cert-file", "cert_file"), ("peer-key-file", "key_file"), ("peer-trusted-ca-file", "ca_file")):
            if not self._read(name):
                raise ConfigError(f"{name} is missing, but the peer URL {own} needs it ({self._locate('listen-peer-urls')})")
            self._set(f"tls.internal_rpc.{key}", self._read(name), name)
        # In etcd, an authority alone makes certificates mandatory. They name the host, and not the role of a server.
        self._set("tls.internal_rpc.verify_incoming", True, "peer-trusted-ca-file")
        self._set("tls.internal_rpc.verify_outgoing", True, "peer-trusted-ca-file")
        self._set("verify_raft_hostname", False, "peer-cert-file")
        if all(is_ip(url.host) for url in members) and "//localhost:" not in self._read("initial-cluster"):
            self._set("etcd.verify_peer_address", True, "peer-trusted-ca-file")
        else:
            self._result.warnings.append("host names in initial-cluster are not compared with the certificates of the members")


def _parse_members(text: str, own_name: str, own: Url) -> list[Url]:
    """Return the first peer URL of each member in `initial-cluster`. Raises `ValueError`."""
    members: dict[str, Url] = {}
    for entry in _parse_list(text):
        name, separator, url = entry.partition("=")
        if not separator:
            raise ValueError(f'expected NAME=URL, got "{entry}"')
        members.setdefault(name, parse_url(url))
    listed = members.get(own_name)
    if listed is None or listed._replace(host=_resolve(listed.host)) != own._replace(host=_resolve(own.host)):
        raise ValueError(f"expected the entry {own_name}={own}, from name and initial-advertise-peer-urls")
    urls = list((members | {own_name: own}).values())
    if len(set(urls)) < len(urls) or any(url.has_tls != own.has_tls for url in urls):
        raise ValueError("expected a different URL for each member, all with the same scheme")
    return urls


def _find_port_offset(member: Url, members: list[Url]) -> int:
    """Return what a member adds to the default ports that etcd's file does not mention."""
    return _PORT_STEP * sum(other.host == member.host and other.port < member.port for other in members)


def _resolve(host: str) -> str:
    """Return an IP address of `host`, preferably IPv4. Raises `ValueError`."""
    try:
        return host if is_ip(host) else str(min(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))[4][0])
    except OSError as error:
        raise ValueError(f"{host} cannot be resolved: {error.strerror}") from None
