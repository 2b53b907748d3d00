"""Checks of the agent itself: its configuration, its HTTP API and its certificates."""

import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from discovery.api_client.client import RequestError, StatusError
from discovery.base.release import RELEASE_TAG
from discovery.config.sources.tree import ConfigError
from discovery.config.warnings import EXPECTED_SERVERS_NOTICE
from discovery.daemon import route_address
from discovery.daemon.certificates import REJECTION_ACTION, read_certificates
from discovery.daemon.monitors.certificate_files import WARNING_DAYS, Expiry, read_expiry
from discovery.transport.tls_handshake import FAILED_HANDSHAKE

from .findings import Finding, Findings, Level, format_names
from .target import REPAIR_DISK, OtherNodeError, Target

_ACTION: Final = (
    "Give both agents certificates from the same CA, and put that CA in ca_file. "
    'See "Troubleshoot TLS errors" in docs/operations/tls.md.'
)
NEW_CLUSTER_ACTION: Final = (
    'Restore a backup with "discovery snapshot restore"; all writes since the backup will be lost. If you rebuilt the cluster '
    'on purpose, run "discovery init -create-tokens" or create a token (a local one in a secondary datacenter). '
    "The clients trust the servers ten minutes after that or, without ACLs, after their sync."
)


def check_configuration(target: Target) -> Findings:
    if target.is_config_hung:
        yield Finding(Level.ERROR, "Timed out reading the configuration files, so their disk is probably hung.", REPAIR_DISK)
    elif target.config_error:
        yield Finding(Level.ERROR, str(target.config_error), "Fix the configuration. The agent cannot start with it.")
    elif target.config:
        yield Finding(Level.OK, "The configuration is valid.")
        for warning in target.config.warnings:
            if not warning.startswith(EXPECTED_SERVERS_NOTICE):
                yield Finding(Level.WARNING, warning, "Change the setting unless this is intended.")
    else:
        yield Finding(Level.SKIPPED, "No configuration was given.", "Pass the agent's options, such as -config-dir.")
    yield from _check_loaded(target)
    yield from _check_route_address(target)


def _check_route_address(target: Target) -> Findings:
    """Check the address that `GetRouteIP` has given the agent, or would give it at a start."""
    if not (target.config and target.config.route_ip_keys):
        return
    servers = route_address.list_servers(target.config.options)
    running = target.description.get("DebugConfig", {}).get("BindAddr")
    try:
        address = route_address.choose_address(servers, running or route_address.find_previous_address(target.config))
    except ConfigError as error:
        yield Finding(Level.ERROR, f"{error}.", "If a route or a name is missing, add it instead.")
        return
    if text := route_address.describe_other_route(address, servers):
        yield Finding(Level.WARNING, f"{text}.", f"{route_address.REMEDY}.")


def _check_loaded(target: Target) -> Findings:
    """Compare the files with what the running agent has loaded. Consul does not report that."""
    if not (loaded := target.description.get("DebugConfig", {}).get("Loaded")):
        return
    if target.config and (differences := [*_compare_files(target.config.checksums, loaded["Checksums"])]):
        text = f"The files differ from what the agent has loaded: {format_names(differences)}."
        yield Finding(Level.WARNING, text, 'Run "discovery reload". If a new file is still listed, pass its path to the agent.')
    if keys := loaded["NeedsRestart"]:
        yield Finding(Level.WARNING, f"A reload could not apply these changes: {format_names(keys)}.", "Restart the agent.")
    # The interface may exist by now, so that the files alone give no warning.
    for text in loaded.get("EmptyTemplates", ()):
        if not (target.config and text in target.config.warnings):
            yield Finding(Level.WARNING, f"When the agent started: {text}", "Restart the agent once the interface is up.")


def _compare_files(present: Mapping[str, str], loaded: Mapping[str, str]) -> Iterator[str]:
    """Yield each difference between two sets of checksums by path. The agent may see the same files in another directory."""
    known = {(Path(path).name, checksum) for path, checksum in loaded.items()}
    known_names, present_names = ({Path(path).name for path in paths} for paths in (loaded, present))
    for path, checksum in present.items():
        if (Path(path).name, checksum) not in known:
            yield f"{path} ({'changed' if Path(path).name in known_names else 'new'})"
    for path in loaded:
        # This command may have got only some of the agent's files.
        if Path(path).name not in present_names and os.access(Path(path).parent, os.X_OK) and not os.path.exists(path):
            yield f"{path} (removed)"


def check_agent(target: Target) -> Findings:
    error = target.agent_error
    if error is None:
        config = target.description["Config"]
        kind = "Server" if target.is_server else "Client"
        release = target.description["Member"].get("Tags", {}).get(RELEASE_TAG)
        program = f" It runs discovery {release}." if release else ""
        yield Finding(Level.OK, f"{kind} {config['NodeName']} in {config['Datacenter']} responds.{program}")
        if target.has_new_cluster:
            yield Finding(Level.ERROR, "The servers are a new cluster without the previous data and tokens.", NEW_CLUSTER_ACTION)
        if refusal := target.token_error:
            text = f"Only the configured recovery token works, so some checks are skipped: {refusal.text}"
            action = refusal.advice or "Fix the other problems first. Then pass a token with agent:read in -token-file."
            yield Finding(Level.ERROR if target.client.endpoint.token else Level.SKIPPED, text, action, is_symptom=True)
    elif isinstance(error, OtherNodeError):
        yield Finding(Level.ERROR, str(error), "Pass all of the agent's options, including -node, or fix -http-addr.")
    elif isinstance(error, StatusError) and error.status == 403 and target.is_responding:
        if target.client.endpoint.token:
            action = f"{error.advice} The token needs agent:read, and a server must confirm it.".lstrip()
            action += " Only acl.tokens.agent_recovery works without one."
        else:
            action = "Pass a token with agent:read in -token-file. Without a leader, use acl.tokens.agent_recovery."
        yield Finding(Level.ERROR, f"The agent rejected the request: {error.text}", action, is_symptom=True)
    else:
        action = error.advice or _suggest_action(error.problem)
        yield Finding(Level.ERROR, f"Cannot query the agent: {error.problem}", action, is_symptom=target.is_config_hung)


def _suggest_action(error: str) -> str:
    if "connection refused" in error or "connect: no such file" in error:
        return "Start the agent, and check its log if it exits again. If it listens elsewhere, set -http-addr."
    if "certificate has expired" in error:
        return 'Renew the agent certificate with "discovery tls cert renew".'
    if "tls: " in error:
        return "Check -ca-file, -client-cert, -client-key and -tls-server-name, and that the port uses HTTPS."
    if "i/o timeout" in error:
        return "Check whether the process is suspended or overloaded, or a firewall drops the connection."
    return "Check that -http-addr points to the agent's HTTP port, with https:// for TLS. Then check the agent's log."


def check_certificates(target: Target) -> Findings:
    tls = target.client.endpoint.tls
    # No agent knows this file. It is older than those of the agents if they were added or renewed later.
    own = read_expiry(Path(tls.cert)) if tls and tls.cert else []
    for expiry in own:
        yield _rate_days_left(f"The client certificate {expiry.file}", expiry.subject, expiry.days_left())
    files: list[str] = []
    if target.config:
        try:
            contexts = read_certificates(target.config)
        except ConfigError as error:
            yield Finding(Level.ERROR, str(error), "Fix the file or its permissions; see docs/operations/tls.md.")
            return
        files += contexts.files
        if contexts.rejection:
            yield Finding(Level.WARNING, contexts.rejection, REJECTION_ACTION)
    yield from (_rate_certificate(expiry) for file in files for expiry in read_expiry(Path(file)))
    yield from check_handshakes(target)
    gauges = target.read_gauges("tls.certificate.days_left")
    for gauge in gauges:
        file = gauge["Labels"]["file"]
        # On a server, `auto_encrypt` stands for the root of the mesh, which is rated below.
        if file not in files and not (file == "auto_encrypt" and target.is_server):
            yield _rate_days_left(file, gauge["Labels"]["subject"], gauge["Value"])
    # Only servers have this gauge.
    roots = [gauge["Value"] for gauge in target.read_gauges("mesh.active-root-ca.expiry")]
    yield from map(_rate_mesh_root, roots)
    if not (own or files or gauges or roots):
        yield Finding(Level.SKIPPED, "No certificates were found.")


def _rate_certificate(expiry: Expiry) -> Finding:
    if expiry.not_before > time.time():
        action = "Fix the clock on this machine, or on the machine that issued the certificate."
        return Finding(Level.ERROR, f"{expiry.file} ({expiry.subject}) is not valid yet.", action)
    text = describe_validity(f"{expiry.file} ({expiry.subject})", expiry.days_left())
    if not expiry.is_due():
        return Finding(Level.OK, text)
    action = expiry.suggest_action()
    return Finding(Level.WARNING if expiry.days_left() > 0 else Level.ERROR, text, f"{action[0].upper()}{action[1:]}.")


def _rate_days_left(file: str, subject: str, days_left: float) -> Finding:
    """Rate a certificate by its remaining days. The agent itself renews those of `auto_encrypt`, which last only days."""
    text = describe_validity(f"{file} ({subject})", days_left)
    if days_left > (0 if file == "auto_encrypt" else WARNING_DAYS):
        return Finding(Level.OK, text)
    return Finding(
        Level.WARNING if days_left > 0 else Level.ERROR, text, "Renew it as described in docs/operations/rotate-credentials.md."
    )


def _rate_mesh_root(seconds_left: float) -> Finding:
    days_left = seconds_left / 86400
    text = describe_validity("The mesh root certificate", days_left)
    if days_left > WARNING_DAYS:
        return Finding(Level.OK, text)
    action = 'Rotate it in the primary datacenter. See "Rotate the root certificate" in docs/mesh/ca.md.'
    return Finding(Level.WARNING if days_left > 0 else Level.ERROR, text, action)


def describe_validity(name: str, days_left: float) -> str:
    validity = f"expires in {days_left:.1f} days" if days_left > 0 else f"expired {-days_left:.1f} days ago"
    return f"{name} {validity}."


def check_handshakes(target: Target) -> Findings:
    """Check the TLS handshakes between agents. They can fail although each certificate is valid, and gossip works."""
    if not target.is_responding:
        return
    names = {member.addr: member.name for member in target.members}
    for host, text in target.description.get("Stats", {}).get("tls_failures", {}).items():
        yield Finding(Level.ERROR, f"The agent {names.get(host, f'at {host}')} cannot use this server: {text}.", _ACTION)
    if target.is_server:
        return
    try:
        # This request needs no token, which a client could not confirm without a server.
        target.client.get("/v1/status/leader")
    except RequestError as error:
        # The check of Raft reports other errors.
        if found := FAILED_HANDSHAKE.search(str(error)):
            yield Finding(Level.ERROR, f"The agent cannot use the servers: {found[0]}.", _ACTION)
