"""Defaults, errors and warnings of the block `etcd`, and the options of the core that follow from it."""

import hashlib
from collections.abc import Iterator
from importlib.util import find_spec
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from discovery.base.extras import format_install_command
from discovery.base.identifiers import join_host_port
from discovery.base.limits import MAX_PORT
from discovery.config.addresses import is_ip, is_unspecified
from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Derived, Etcd, FeatureTls, Options
from discovery.features.etcd.urls import Url, parse_socket_url, parse_url, uses_tls
from discovery.model.server_members import CLUSTER_NAME_TAG, RESTORED_DIRECTORY_TAG
from discovery.syntax.duration import Duration

from .settings.peers import parse_members
from .settings.restored_directory import read_restored_directory

_CLIENT_PORT: Final = 2379
RANGES: Final = {
    "advertise_peer_port": (0, MAX_PORT),
    "bcrypt_cost": (4, 31),
    "max_request_bytes": (1, 32 << 20),
    "max_txn_ops": (1, 1 << 20),
}
_MIN_HEARTBEATS_PER_TIMEOUT: Final = 5
_ELECTION_SECONDS: Final = (0.005, 50.0)


def read_retention(etcd: Etcd) -> float:
    """Return how much history remains: seconds, or revisions in the mode `revision`. 0: all. Raises `ValueError`."""
    text = etcd.auto_compaction_retention
    is_periodic = etcd.auto_compaction_mode == "periodic"
    if text.isdecimal():
        return int(text) * (3600 if is_periodic else 1)
    if not is_periodic or text.startswith("-"):
        raise ValueError(text)
    return Duration.parse(text).seconds


def adjust(settings: Settings) -> Settings:
    return read_restored_directory(settings) if "etcd.enabled" in settings and settings["etcd.enabled"].value else {}


def complete(options: Options, errors: ErrorCollector) -> Options:
    """Return `options` with the default URLs and the derived options. Add the errors of the block to `errors`.

    A disabled block is replaced by the defaults, so that none of its keys applies.
    """
    etcd = options.etcd
    if not etcd.enabled:
        return replace(options, etcd=Etcd())
    default = (str(Url(bool(etcd.cert_file), host, _CLIENT_PORT)) for host in options.client_addr)
    etcd = replace(etcd, listen_client_urls=tuple(dict.fromkeys(etcd.listen_client_urls or default)))
    problems = [*_check_agent(options), *_check_numbers(etcd), *_check_timing(etcd), *_check_compaction(etcd)]
    problems += _check_peer_tls(options)
    if etcd.metrics not in ("basic", "extensive"):
        problems.append(("metrics", f'expected "basic" or "extensive", got "{etcd.metrics}"'))
    problems += [*_check_urls(etcd)] or _check_tls(etcd)
    try:
        initial_members = _list_initial_members(options)
    except ValueError as error:
        initial_members = {}
        problems.append(("initial_cluster", str(error)))
    for name, problem in problems:
        errors.add(f"etcd.{name}: {problem}", f"etcd.{name}")
    if not problems and not etcd.advertise_client_urls:
        # Clients that discover the members cannot use a socket file of another machine.
        urls = [url for url in etcd.listen_client_urls if not parse_socket_url(url)] or etcd.listen_client_urls
        reachable = (_make_reachable(url, options.advertise_addr) for url in urls)
        etcd = replace(etcd, advertise_client_urls=tuple(dict.fromkeys(reachable)))
    return replace(options, etcd=etcd, derived=_derive(etcd, replace(options.derived, initial_members=initial_members)))


def _list_initial_members(options: Options) -> dict[str, str]:
    """Return `Derived.initial_members`. Empty if other keys contradict `etcd.initial_cluster`. Raises `ValueError`."""
    members = parse_members(options.etcd.initial_cluster)
    if options.node_name not in members or not 1 < len(members) == options.bootstrap_expect:
        return {}
    return {name: join_host_port(urls[0].host, urls[0].port) for name, urls in members.items()}


def _derive(etcd: Etcd, derived: Derived) -> Derived:
    tags = {RESTORED_DIRECTORY_TAG: "1"} if etcd.has_restored_folder else {}
    if etcd.enabled:
        # Tells the web UI of client agents that the API is on.
        tags["etcd"] = "1"
    if etcd.cluster_name:
        tags[CLUSTER_NAME_TAG] = hashlib.sha256(etcd.cluster_name.encode()).hexdigest()[:16]
    # Clients of gRPC offer only HTTP/2. Those that offer both, such as curl, want the JSON gateway.
    tls = FeatureTls(etcd.cert_file, etcd.key_file, etcd.trusted_ca_file, alpn_protocols=("http/1.1", "h2"))
    return replace(
        derived,
        election_timeout=etcd.election_timeout,
        heartbeat_interval=etcd.heartbeat_interval,
        advertise_server_port=etcd.advertise_peer_port,
        # Even with mTLS, because etcd's clients often have certificates from the same CA.
        requires_address_proofs=etcd.require_member_add,
        verifies_server_address=etcd.verify_peer_address,
        client_cert_file=etcd.peer_client_cert_file,
        client_key_file=etcd.peer_client_key_file,
        allowed_common_names=etcd.peer_cert_allowed_cn,
        allowed_hosts=etcd.peer_cert_allowed_hostname,
        exchanges_gossip_keys=etcd.exchange_gossip_keys,
        allows_any_node_name=True,
        lan_tags=derived.lan_tags | tags,
        tls=derived.tls | ({"etcd": tls} if etcd.cert_file else {}),
    )


def _make_reachable(text: str, address: str) -> str:
    if parse_socket_url(text):
        return text
    url = parse_url(text)
    return str(url._replace(host=address) if is_unspecified(url.host) else url)


# --- Errors: each function yields the name of a key and its problem ---


def _check_agent(options: Options) -> Iterator[tuple[str, str]]:
    if not options.server:
        yield "enabled", "only servers offer etcd's API. Move the block to the servers, and point etcd's clients to them"
    elif not find_spec("bcrypt"):
        yield "enabled", f"the library bcrypt is needed, install it with: {format_install_command('etcd')}"


def _check_numbers(etcd: Etcd) -> Iterator[tuple[str, str]]:
    for name, (least, most) in RANGES.items():
        if not least <= getattr(etcd, name) <= most:
            yield name, f"expected a number from {least} to {most}, got {getattr(etcd, name)}"
    for name in ("watch_progress_notify_interval", "lease_checkpoint_interval", "auth_token_ttl"):
        if getattr(etcd, name) == 0:
            yield name, "expected a duration greater than zero"


def _check_timing(etcd: Etcd) -> Iterator[tuple[str, str]]:
    least, most = _ELECTION_SECONDS
    if etcd.election_timeout and not least <= etcd.election_timeout <= most:
        yield "election_timeout", f"expected {least:g}s to {most:g}s, got {etcd.election_timeout:g}s"
    elif round(etcd.heartbeat_interval * _MIN_HEARTBEATS_PER_TIMEOUT, 9) > etcd.election_timeout:
        yield "heartbeat_interval", f"set an election timeout that is at least {_MIN_HEARTBEATS_PER_TIMEOUT} times as long"


def _check_compaction(etcd: Etcd) -> Iterator[tuple[str, str]]:
    if etcd.auto_compaction_mode not in ("periodic", "revision"):
        yield "auto_compaction_mode", f'expected "periodic" or "revision", got "{etcd.auto_compaction_mode}"'
        return
    try:
        read_retention(etcd)
    except ValueError:
        expected = 'a duration such as "30m"' if etcd.auto_compaction_mode == "periodic" else "a number of revisions"
        yield "auto_compaction_retention", f'expected {expected}, got "{etcd.auto_compaction_retention}"'


def _check_urls(etcd: Etcd) -> Iterator[tuple[str, str]]:
    for name in ("listen_client_urls", "listen_metrics_urls", "advertise_client_urls", "advertise_peer_urls"):
        is_listener = name.startswith("listen")
        for text in getattr(etcd, name):
            try:
                url = parse_socket_url(text) or parse_url(text, allows_any_port=name == "advertise_peer_urls")
            except ValueError as error:
                yield name, str(error)
                continue
            if is_listener and isinstance(url, Url) and not is_ip(url.host):
                yield name, f"expected an IP address or localhost in {text}"
            elif is_listener and url.has_tls and not etcd.cert_file:
                yield name, f"{text} needs a certificate, set etcd.cert_file and etcd.key_file"


def _check_tls(etcd: Etcd) -> Iterator[tuple[str, str]]:
    if etcd.key_file and not etcd.cert_file:
        yield "key_file", "there is no TLS without etcd.cert_file, set it"
    elif etcd.client_cert_auth and not etcd.trusted_ca_file:
        yield "client_cert_auth", "certificates cannot be verified without etcd.trusted_ca_file, set it"
    elif etcd.trusted_ca_file and not any(map(uses_tls, (*etcd.listen_client_urls, *etcd.listen_metrics_urls))):
        yield "trusted_ca_file", "client certificates need TLS, set etcd.cert_file and use https:// in etcd.listen_client_urls"


def _check_peer_tls(options: Options) -> Iterator[tuple[str, str]]:
    etcd = options.etcd
    rpc = options.tls.internal_rpc
    is_mutual = rpc.verify_incoming and rpc.verify_outgoing
    if etcd.exchange_gossip_keys and not is_mutual:
        yield "exchange_gossip_keys", "the keys would be open to all. Set verify_incoming and verify_outgoing"
    for name in ("peer_cert_allowed_cn", "peer_cert_allowed_hostname"):
        if getattr(etcd, name) and not is_mutual:
            yield name, "members need no certificates. Set peer-trusted-ca-file, or verify_incoming and verify_outgoing"
    if etcd.peer_cert_allowed_cn and etcd.peer_cert_allowed_hostname:
        yield "peer_cert_allowed_cn", "it excludes etcd.peer_cert_allowed_hostname, remove one"
    if bool(etcd.peer_client_cert_file) != bool(etcd.peer_client_key_file):
        yield "peer_client_cert_file", "set both this key and etcd.peer_client_key_file, or neither"


# --- Warnings ---


def find_warnings(options: Options, settings: Settings) -> Iterator[str]:
    """Yield the warnings about a valid block."""
    etcd = options.etcd
    if not etcd.enabled:
        if "etcd.enabled" not in settings:
            yield "the etcd block has no effect without etcd.enabled = true"
        return
    for url in etcd.listen_client_urls:
        if etcd.cert_file and not uses_tls(url):
            yield f"etcd: certificates have no effect on {url}, use https:// to protect it"
    yield from _find_keys_without_effect(options, settings)
    if etcd.force_new_cluster:
        yield "force-new-cluster: the first start with it removes all other members if this one has data. Remove it afterwards"
    is_peer_port = "ports.server" in settings and settings["ports.server"].alias
    if is_peer_port and not options.tls.internal_rpc.verify_incoming and not ip_address(options.bind_addr).is_loopback:
        yield (
            f"the peer port {options.ports.server} is not protected: a host that reaches it can take the place of a member and "
            "get all data. Use https:// in listen-peer-urls with peer-trusted-ca-file, or let only the members reach this port"
        )


def _find_keys_without_effect(options: Options, settings: Settings) -> Iterator[str]:
    etcd = options.etcd
    rpc = options.tls.internal_rpc
    # etcd's file also sets this key for a single member, and has its own warnings.
    if etcd.initial_cluster and not settings["etcd.initial_cluster"].alias and not options.derived.initial_members:
        yield "etcd.initial_cluster has no effect unless it lists this node_name and bootstrap_expect servers, at least two"
    if "etcd.lease_checkpoint_interval" in settings and not etcd.enable_lease_checkpoint:
        yield "etcd.lease_checkpoint_interval has no effect without etcd.enable_lease_checkpoint = true"
    if etcd.peer_client_cert_file and not (rpc.ca_file or rpc.ca_path or rpc.verify_outgoing):
        yield "etcd.peer_client_cert_file has no effect, because servers are called without TLS. Set ca_file and verify_outgoing"
    if etcd.wal_dir and options.dev_mode:
        yield "etcd.wal_dir has no effect with -dev, which keeps no data"
    if options.autopilot.cleanup_dead_servers and "autopilot.cleanup_dead_servers" in settings:
        yield 'autopilot.cleanup_dead_servers has no effect with etcd.enabled: remove dead servers with "etcdctl member remove"'
    if etcd.election_timeout and "performance.raft_multiplier" in settings and not options.dev_mode:
        yield "performance.raft_multiplier has no effect, because etcd.election_timeout is set"
