"""Checks of the gossip keys and clocks. A ping tests a key and the UDP path without joining the pool."""

import base64
import random
import secrets
import socket
from collections.abc import Sequence
from typing import Any, Final

from discovery.api_client.members import Member
from discovery.base.identifiers import join_host_port, split_host_port
from discovery.config.cloud_join import is_cloud_join
from discovery.config.options import Options
from discovery.daemon.gossip import keyring
from discovery.daemon.gossip.pools import keyring_file
from discovery.features.diagnostics.blocking_calls import map_in_parallel
from discovery.features.diagnostics.connections import try_connection
from discovery.gossip.codec import encode, unpack
from discovery.gossip.messages import Ack, Kind, Ping
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Keyring, Protection

from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_PING_ATTEMPTS: Final = 3
_PING_TIMEOUT_SECONDS: Final = 1.0
_STREAM_TIMEOUT_SECONDS: Final = 4.0
_LARGE_PING_BYTES: Final = 10_000
"""More than a jumbo frame."""
_MAX_FAILED_PEERS: Final = 5
"""Number of failed members of a pool that get a ping."""
_REPAIR_KEYS: Final = 'See "The gossip keys differ" in docs/operations/troubleshooting.md.'
_UPDATE_OR_REPAIR: Final = (
    f"After a key rotation, update encrypt. If encrypt is correct, the stored keys are wrong. {_REPAIR_KEYS}"
)


def check_gossip(target: Target) -> Findings:
    if target.options:
        yield from _check_lan_keys(target, target.options)
        yield from _check_wan_keys(target, target.options)
    elif target.description:
        yield Finding(Level.SKIPPED, "Testing the key against the join addresses requires the agent's options.")
    if not target.description:
        return
    yield from _check_times(target.description["Stats"])
    if target.description["Stats"]["serf_lan"]["encrypted"] != "true":
        yield Finding(Level.SKIPPED, "Gossip is not encrypted, so there are no keys to compare.")
    elif target.list_servers():
        yield from _compare_keys(target)


def _check_times(stats: dict[str, Any]) -> Findings:
    for pool in ("LAN", "WAN"):
        if time := stats.get(f"serf_{pool.lower()}", {}).get("refused_time"):
            yield Finding(
                Level.WARNING,
                f"A member of the {pool} pool sent Lamport time {time}, which only a forged message can cause. "
                "Events, leaves and keyring operations may not pass between that member and this agent.",
                'See "Forged Lamport time" in docs/operations/troubleshooting.md.',
            )


def _read_keys(target: Target, options: Options, *, wan: bool) -> list[bytes]:
    """Return the keys with which a pool starts, the primary one first. Raises `KeyringError` and `OSError`."""
    file = keyring_file(options, target.find_data_dir(), wan=wan)
    return keyring.read(file) if file and file.exists() else _list_configured_keys(options)


def _list_configured_keys(options: Options) -> list[bytes]:
    return [base64.b64decode(options.encrypt)] if options.encrypt else []


def _check_lan_keys(target: Target, options: Options) -> Findings:
    file = keyring_file(options, target.find_data_dir(), wan=False)
    try:
        keys = _read_keys(target, options, wan=False)
        is_replaced = file is not None and file.exists() and keyring.is_unconfirmed(file)
    except (keyring.KeyringError, OSError) as error:
        yield _describe_unreadable(error)
        return
    if any(key not in keys for key in _list_configured_keys(options)):
        action = _UPDATE_OR_REPAIR
        if is_replaced:
            action = (
                "Restart the agent. It has never reached another agent with the stored key, so encrypt will replace that key."
            )
        yield Finding(Level.WARNING, f"The agent ignores encrypt, because {file} contains different keys.", action)
    addresses = {(server.addr, server.port) for server in target.list_servers()}
    for host in (*options.retry_join, *options.start_join):
        try:
            if not is_cloud_join(host):
                addresses.add(split_host_port(host, options.ports.serf_lan))
        except ValueError:
            yield Finding(Level.ERROR, f"The join address {host} is invalid.", "Write it as host or host:port.")
    peers = sorted(addresses - {(options.advertise_addr, options.ports.serf_lan)})
    problems = map_in_parallel(lambda peer: _find_problem(peer, options, keys), peers)
    yield from filter(None, problems)
    if working := [join_host_port(*peer) for peer, problem in zip(peers, problems, strict=True) if not problem]:
        yield Finding(Level.OK, f"This agent's gossip is accepted by {format_names(working)}.")
    untested = [each for each in target.members if (each.addr, each.port) not in peers]
    yield from _check_failed(target, untested, options, keys)


def _check_wan_keys(target: Target, options: Options) -> Findings:
    if not (members := target.read_wan_members()):
        return
    try:
        keys = _read_keys(target, options, wan=True)
    except (keyring.KeyringError, OSError) as error:
        yield _describe_unreadable(error)
        return
    if any(key not in keys for key in _list_configured_keys(options)):
        yield Finding(Level.WARNING, "The stored WAN keys do not include the encrypt key.", _UPDATE_OR_REPAIR)
    yield from _check_failed(target, members, options, keys)


def _describe_unreadable(error: Exception) -> Finding:
    return Finding(Level.ERROR, str(error), "Fix the file's permissions, or copy it from a working agent.")


def _check_failed(target: Target, members: Sequence[Member], options: Options, keys: Sequence[bytes]) -> Findings:
    """Report failed members that still run, but cannot exchange gossip with this agent."""
    failed = [each for each in members if each.status == "failed"][:_MAX_FAILED_PEERS]
    peers = [(each.addr, each.port) for each in failed]
    problems = map_in_parallel(lambda peer: None if try_connection(peer) else _test_keys(peer, options, keys), peers)
    has_live_peer = sum(each.status == "alive" for each in target.members) > 1
    for member, problem in zip(failed, problems, strict=True):
        if problem and has_live_peer and member.type != "server":
            # The fault is on that client, so it cannot be the root cause of any error here.
            yield problem._replace(level=Level.WARNING, is_failure=True)
        elif problem:
            yield problem


def _find_problem(peer: tuple[str, int], options: Options, keys: Sequence[bytes]) -> Finding | None:
    if error := try_connection(peer):
        action = "Start that agent, allow the port for TCP and UDP in firewalls, or fix retry_join."
        return Finding(Level.WARNING, f"Cannot reach {SUBJECTS}: {error}.", action, join_host_port(*peer))
    return _test_keys(peer, options, keys)


def _test_keys(peer: tuple[str, int], options: Options, keys: Sequence[bytes]) -> Finding | None:
    """Return why a running peer and an agent with `keys` cannot exchange gossip, or None if they can."""
    address = join_host_port(*peer)
    codec = _create_codec(options, keys)
    if response := _ping(peer, codec):
        if codec.decode(response).messages:
            if not _is_silent(peer, options, keys, padding_bytes=_LARGE_PING_BYTES) or _is_silent(peer, options, keys):
                return None
            text = f"Large packets between this machine and {SUBJECTS} are lost, although small ones arrive."
            return Finding(Level.ERROR, text, "Fix the MTU on that path, and allow ICMP for path MTU discovery.", address)
        text = f"The gossip keys differ: this agent does not have the primary key of {SUBJECTS}."
        return Finding(Level.ERROR, text, _REPAIR_KEYS, address)
    if _is_silent(peer, options, keys):
        text = f"The agent at {SUBJECTS} is hung: its host accepts connections, but the process does not respond."
        return Finding(Level.ERROR, text, "Check whether it is suspended, overloaded or blocked on a hung disk.", address)
    configured = _list_configured_keys(options)
    if configured and configured[0] not in keys[:1] and _ping(peer, _create_codec(options, configured)):
        text = f"The gossip keys differ: the encrypt key works with {SUBJECTS}, but this agent's stored primary key does not."
        return Finding(Level.ERROR, text, _REPAIR_KEYS, address)
    return Finding(
        Level.ERROR,
        f"The gossip keys differ, or UDP is blocked: connections to {SUBJECTS} work, but a gossip ping is ignored.",
        "If all servers are listed, the cause is probably on this machine. Otherwise, run doctor on the listed agent too. "
        f"{_REPAIR_KEYS} If the keys match, check firewalls and serf_lan_allowed_cidrs.",
        address,
    )


def _create_codec(options: Options, keys: Sequence[bytes]) -> PacketCodec:
    return PacketCodec(_create_protection(options, keys))


def _create_protection(options: Options, keys: Sequence[bytes]) -> Protection:
    ring = Keyring(keys) if keys else None
    return Protection(random.SystemRandom(), ring, options.encrypt_verify_incoming, options.encrypt_verify_outgoing)


def _is_silent(peer: tuple[str, int], options: Options, keys: Sequence[bytes], *, padding_bytes: int = 0) -> bool:
    """Return whether a ping over TCP times out. A working agent responds or closes the connection, whatever its keys are."""
    ping = Ping(seq_no=1, source_node=secrets.token_urlsafe(padding_bytes))
    try:
        with socket.create_connection(peer, _STREAM_TIMEOUT_SECONDS) as connection:
            connection.sendall(_create_protection(options, keys).encode_stream(encode(ping)))
            connection.recv(1 << 16)
    except OSError as error:
        return isinstance(error, TimeoutError)
    return False


def read_ack(target: Target, member: Member) -> Ack | None:
    """Return a member's clock and problem, or None if it does not report them or the gossip keys are unknown."""
    if not target.options:
        return None
    try:
        codec = _create_codec(target.options, _read_keys(target, target.options, wan=False))
    except keyring.KeyringError, OSError:
        # `check_gossip` reports the file.
        return None
    messages = codec.decode(_ping((member.addr, member.port), codec)).messages
    acks = (unpack(each[1:], Ack) for each in messages if each[0] == Kind.ACK)
    return next((ack for ack in acks if ack.unix_seconds), None)


def _ping(peer: tuple[str, int], codec: PacketCodec) -> bytes:
    """Return the response from any IP address of the peer, or nothing. An agent responds only to packets that it can decrypt."""
    ping = codec.encode([encode(Ping(seq_no=1))], crc=False)
    for family, kind, _, _, address in socket.getaddrinfo(*peer, type=socket.SOCK_DGRAM) * _PING_ATTEMPTS:
        try:
            with socket.socket(family, kind) as probe:
                probe.settimeout(_PING_TIMEOUT_SECONDS)
                probe.sendto(ping, address)
                return probe.recv(1 << 16)
        except OSError:
            continue
    return b""


def _compare_keys(target: Target) -> Findings:
    for pool in target.client.get("/v1/operator/keyring", {"local-only": "true"}).json():
        if any(count < pool["NumNodes"] for count in (*pool["Keys"].values(), *(pool.get("PrimaryKeys") or {}).values())):
            action = 'Find the key with "discovery keyring -list", and rerun "keyring -install" and "keyring -use" for it.'
            yield Finding(Level.WARNING, "The installed or primary gossip keys differ between members.", action)
        elif len(pool["Keys"]) > 1:
            action = 'Finish the rotation, and remove the old key with "discovery keyring -remove".'
            yield Finding(Level.WARNING, f"{len(pool['Keys'])} gossip keys are installed, expected one.", action)
        elif any(member.status == "failed" for member in target.members):
            text = "The live members have the same gossip key. The keys of failed members cannot be compared."
            yield Finding(
                Level.SKIPPED, text, f"If one of them is still running, run doctor there with its options. {_REPAIR_KEYS}"
            )
        else:
            yield Finding(Level.OK, "All members of the LAN pool have the same gossip key.")
