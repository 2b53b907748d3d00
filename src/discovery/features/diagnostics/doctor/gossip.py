"""Checks of the gossip keys. A ping tests a key and the UDP path without joining the pool."""

import base64
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from discovery.config.cloud_join import is_cloud_join
from discovery.config.options import Options
from discovery.daemon import keyring
from discovery.daemon.pools import keyring_file
from discovery.features.diagnostics.connections import try_connection
from discovery.gossip.codec import encode
from discovery.gossip.messages import Ping
from discovery.gossip.security import Keyring
from discovery.membership.pool import split_address
from discovery.model.identifiers import join_host_port

from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_PING_ATTEMPTS: Final = 3
_PING_TIMEOUT_SECONDS: Final = 1.0


def check_gossip(target: Target) -> Findings:
    if target.options:
        yield from _check_own_key(target, target.options)
    elif target.description:
        yield Finding(Level.SKIPPED, "A test of the key against the join addresses needs the options of the agent.")
    if not target.description:
        return
    if target.description["Stats"]["serf_lan"]["encrypted"] != "true":
        yield Finding(Level.SKIPPED, "Gossip is not encrypted, so there are no keys to compare.")
    elif target.list_servers():
        yield from _compare_keys(target)


def _check_own_key(target: Target, options: Options) -> Findings:
    configured = [base64.b64decode(options.encrypt)] if options.encrypt else []
    file = keyring_file(options, target.find_data_dir(), wan=False)
    try:
        keys = keyring.read(file) if file and file.exists() else configured
        is_replaced = file is not None and file.exists() and keyring.is_unconfirmed(file)
    except (keyring.KeyringError, OSError) as error:
        yield Finding(Level.ERROR, str(error), "Correct the permissions of the file, or copy it from a working agent.")
        return
    if configured and configured[0] not in keys:
        action = "After a key rotation, update encrypt. If encrypt is right, delete the .keyring files and restart the agent."
        if is_replaced:
            action = "Restart the agent. It has met no other agent with the stored key, so encrypt will replace that key."
        yield Finding(Level.WARNING, f"The agent ignores encrypt, because {file} contains different keys.", action)
    ping = encode(Ping(seq_no=1))
    if keys and options.encrypt_verify_outgoing:
        ping = Keyring(keys).encrypt(ping, random.SystemRandom())
    yield from _check_peers(target, options, ping)


def _check_peers(target: Target, options: Options, ping: bytes) -> Findings:
    addresses = {(server["Addr"], server["Port"]) for server in target.list_servers()}
    for host in (*options.retry_join, *options.start_join):
        try:
            if not is_cloud_join(host):
                addresses.add(split_address(host, options.ports.serf_lan))
        except ValueError:
            yield Finding(Level.ERROR, f"The join address {host} is invalid.", "Write it as host or host:port.")
    peers = sorted(addresses - {(options.advertise_addr, options.ports.serf_lan)})
    with ThreadPoolExecutor() as threads:
        problems = list(threads.map(lambda peer: _find_problem(peer, ping), peers))
    yield from filter(None, problems)
    if working := [join_host_port(*peer) for peer, problem in zip(peers, problems, strict=True) if not problem]:
        yield Finding(Level.OK, f"Gossip of this agent is accepted by {format_names(working)}.")


def _find_problem(peer: tuple[str, int], ping: bytes) -> Finding | None:
    address = join_host_port(*peer)
    if error := try_connection(peer):
        action = "Start that agent, allow the port for TCP and UDP in firewalls, or correct retry_join."
        return Finding(Level.WARNING, f"Cannot reach {SUBJECTS}: {error}.", action, address)
    if any(_is_acknowledged(peer, ping) for _ in range(_PING_ATTEMPTS)):
        return None
    return Finding(
        Level.ERROR,
        f"The gossip keys differ, or UDP is blocked: connections to {SUBJECTS} work, but a gossip ping is ignored.",
        'Compare encrypt with "discovery keyring -list" on that agent. To change the key, also delete serf/*.keyring in '
        "data_dir. If the keys match, check firewalls and serf_lan_allowed_cidrs.",
        address,
    )


def _is_acknowledged(peer: tuple[str, int], ping: bytes) -> bool:
    """Return whether any IP address of the peer responds. An agent responds only to packets that it can decrypt."""
    for family, kind, _, _, address in socket.getaddrinfo(*peer, type=socket.SOCK_DGRAM):
        try:
            with socket.socket(family, kind) as probe:
                probe.settimeout(_PING_TIMEOUT_SECONDS)
                probe.sendto(ping, address)
                return bool(probe.recv(1))
        except OSError:
            continue
    return False


def _compare_keys(target: Target) -> Findings:
    for pool in target.client.get("/v1/operator/keyring", {"local-only": "true"}).json():
        if any(count < pool["NumNodes"] for count in (*pool["Keys"].values(), *(pool.get("PrimaryKeys") or {}).values())):
            action = 'Find the key with "discovery keyring -list", and repeat "keyring -install" and "keyring -use" for it.'
            yield Finding(Level.WARNING, "The members do not all have and use the same gossip keys.", action)
        elif len(pool["Keys"]) > 1:
            action = 'Finish the rotation, and remove the old key with "discovery keyring -remove".'
            yield Finding(Level.WARNING, f"{len(pool['Keys'])} gossip keys are installed, expected one.", action)
        else:
            yield Finding(Level.OK, "All members have the same gossip key.")
