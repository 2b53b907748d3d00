"""`init`: the certificates, secrets and configuration files of a production cluster.

The command writes one folder for each host, one for the operator and one for Prometheus. If it runs again in the same directory,
it creates what is missing, with the same authority and secrets. It prepares all files before it writes the first one.
"""

import ipaddress
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.acl.identities import INITIAL_POLICIES
from discovery.cli.action import Action
from discovery.cli.certificates import (
    BROWSER_FILE,
    BROWSER_PASSWORD,
    Authority,
    replace_file,
)
from discovery.cli.cluster_files import (
    GOSSIP_KEY_FILE,
    RECORD_FILE,
    SHARED_CLIENT,
    Files,
    check_names,
    create_gossip_key,
    create_tls_files,
    is_ip,
    list_hosts,
    open_authority,
    write_new_files,
)
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.output import FORMAT, print_result
from discovery.cli.recommended import Cluster, format_configuration, format_https_address, format_prometheus, format_secrets
from discovery.cli.values import read_file
from discovery.tasks import runtime

_OPERATOR: Final = "operator"
_PROMETHEUS: Final = "prometheus"
_TOKENS: Final = ("management", *INITIAL_POLICIES)
_LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
# A last label of digits is a mistyped IP address.
_DNS_NAME: Final = re.compile(rf"(?=.{{1,253}}\Z)(?:{_LABEL}\.)*(?!\d+\Z){_LABEL}")
_DIRECTORY: Final = re.compile(r"(?:/[\w.@:+-]+)+")
_DEFAULTS: Final = Cluster(())

_ENVIRONMENT: Final = """\
# Settings of the command line for this cluster. Load them in bash or zsh with:  . operator/env.sh
discovery_files=$(CDPATH= cd "$(dirname "${{BASH_SOURCE[0]:-$0}}")" && pwd)
export CONSUL_HTTP_ADDR="https://{address}"
export CONSUL_CACERT="$discovery_files/tls/ca.pem"
export CONSUL_CLIENT_CERT="$discovery_files/tls/agent.pem"
export CONSUL_CLIENT_KEY="$discovery_files/tls/agent-key.pem"
export CONSUL_HTTP_TOKEN="$(cat "$discovery_files/management.token")"
"""
_NEXT_STEPS: Final = """\
==> Start each agent, as a user who may read its files:

      {program} agent -config-dir {config_dir}

==> When all servers run, use the cluster from here:

      . operator/env.sh
      {program} members

==> Open the web interface through SSH, and log in with the token in operator/management.token:

      ssh -N -L 8500:127.0.0.1:8500 {server}
      http://localhost:8500/ui/

    Without SSH, import operator/{browser_file} (password: {password}) and the authority operator/tls/ca.pem into your browser:

      https://{address}/ui/

==> Each server saves a backup every hour in {backup_dir}.
==> Protect this directory, and keep a copy: it gives access to the whole cluster."""


class _Record(msgspec.Struct, frozen=True):
    """What a later run needs to add hosts to the same cluster."""

    datacenter: str
    domain: str
    gossip_key: str
    tokens: dict[str, str]
    config_dir: str
    backup_dir: str


def _init(args: Arguments) -> None:
    former = _read_record() if Path(RECORD_FILE).exists() else None
    cluster, clients = _parse_arguments(args, former)
    _check_directory(cluster, clients)
    record, authority, files = _open_cluster(cluster, former)
    settings: Files = {}
    roles = dict.fromkeys(cluster.servers, "server") | dict.fromkeys(clients, "client")
    for host, role in roles.items():
        address = host if is_ip(host) else ""
        name = "" if address or host == SHARED_CLIENT else host
        files |= create_tls_files(cluster, authority, host, role, args.number("days"))
        files[Path(host, "secrets.hcl")] = format_secrets(role, record.gossip_key, record.tokens, runtime.create_uuid()).encode()
        settings[Path(host, f"{role}.hcl")] = format_configuration(cluster, role, address=address, name=name).encode()
    for folder in (_OPERATOR, _PROMETHEUS):
        files |= create_tls_files(cluster, authority, folder, "cli", args.number("days"), for_browser=folder == _OPERATOR)
    files[Path(_OPERATOR, "management.token")] = f"{record.tokens['management']}\n".encode()
    files[Path(_PROMETHEUS, "discovery.token")] = f"{record.tokens['metrics']}\n".encode()
    settings[Path(_OPERATOR, "env.sh")] = _ENVIRONMENT.format(address=format_https_address(cluster.servers[0])).encode()
    settings[Path(_PROMETHEUS, "prometheus.yml")] = format_prometheus(cluster).encode()

    new = {path: data for path, data in (files | settings).items() if not os.path.lexists(path)}
    different = [path for path, data in settings.items() if path not in new and read_file(str(path), "Error comparing") != data]
    replaced, kept = (different, []) if args.flag("overwrite") else ([], different)
    write_new_files(new)
    for path in replaced:
        replace_file(path, settings[path])
    if args.flag("overwrite") and former not in (None, record):
        replace_file(Path(RECORD_FILE), files[Path(RECORD_FILE)])
    changed = list(dict.fromkeys(path.parts[0] for path in (*new, *replaced) if path.parent.name))
    result = {"Created": list(map(str, new)), "Replaced": list(map(str, replaced)), "Different": list(map(str, kept))}
    print_result(args, _describe(cluster, changed, kept), result)


# --- Arguments ------------------------------------------------------------------------------------------------------


def _parse_arguments(args: Arguments, former: _Record | None) -> tuple[Cluster, tuple[str, ...]]:
    """Return the cluster, and the folders of client agents, including those of earlier runs."""
    servers, clients = tuple(map(_parse_host, args.positional)), tuple(map(_parse_host, args.texts("client")))
    check_names(servers, clients, args.text("dc"))
    hosts = servers + clients
    if len({":" in host for host in hosts if is_ip(host)}) > 1:
        raise CommandError("The hosts have IPv4 and IPv6 addresses, which cannot reach each other. Use one kind for all hosts.")
    if not _DNS_NAME.fullmatch(args.text("domain")):
        raise CommandError(f"-domain={args.text('domain')} is not a DNS name in lower case")
    directories = {flag: args.text(flag).rstrip("/") for flag in ("config-dir", "backup-dir")}
    if former:
        recorded = {"config-dir": former.config_dir, "backup-dir": former.backup_dir}
        directories |= {flag: directory for flag, directory in recorded.items() if flag not in args.explicit}
    for flag, directory in directories.items():
        if not _DIRECTORY.fullmatch(directory):
            raise CommandError(f"-{flag}={directory} is not an absolute path of letters, digits and the signs ._-@:+")
    known = [host for host in list_hosts("client") if host not in servers]
    cluster = Cluster(servers, args.text("dc"), args.text("domain"), directories["config-dir"], directories["backup-dir"])
    return cluster, tuple(dict.fromkeys((*clients, *known, SHARED_CLIENT)))


def _parse_host(text: str) -> str:
    """Return the usual spelling of an IP address or DNS name, so that each host has one folder."""
    if is_ip(text):
        address = ipaddress.ip_address(text)
        address = getattr(address, "ipv4_mapped", None) or address
        if address.is_unspecified or address.is_multicast or "%" in text:
            raise CommandError(f"{text!r} is not an address at which other machines can reach one host")
        return str(address)
    name = text.lower()
    if not text.isascii() or not _DNS_NAME.fullmatch(name):
        raise CommandError(f"{text!r} is neither an IP address nor a DNS name. Name the host without a port or brackets.")
    if name in (SHARED_CLIENT, _OPERATOR, _PROMETHEUS, RECORD_FILE) or name.endswith(".pem"):
        raise CommandError(f"{name} is the name of other files of this command. Use the address or the full name of the host.")
    return name


def _check_directory(cluster: Cluster, clients: Sequence[str]) -> None:
    """Refuse hosts that do not fit the files of earlier runs."""
    known, count = list_hosts("server"), len(cluster.servers)
    if not Path(RECORD_FILE).exists():
        if known and Path(GOSSIP_KEY_FILE).exists():
            raise CommandError("This directory is from `tls init`. Add hosts with that command, or use an empty directory.")
        # New secrets would not fit the files that are there.
        if others := [
            *known,
            *list_hosts("client"),
            *filter(os.path.lexists, (*cluster.servers, *clients, _OPERATOR, _PROMETHEUS)),
        ]:
            raise CommandError(f"{others[0]} exists, but {RECORD_FILE} does not. Restore that file, or use an empty directory.")
        if count % 2 == 0:
            raise CommandError(f"{count} servers tolerate no more failures than {count - 1}. Name an odd number, usually 3 or 5.")
    if missing := [host for host in known if host not in cluster.servers]:
        # A new server that does not know the others would form a cluster of its own.
        raise CommandError(
            f"The cluster in this directory has more servers: {' '.join(missing)}. Name them too, or delete their folders."
        )
    if former := [host for host in list_hosts("client") if host in cluster.servers]:
        raise CommandError(f"{former[0]} has the files of a client agent. To make it a server, delete its folder.")


# --- Files ----------------------------------------------------------------------------------------------------------


def _open_cluster(cluster: Cluster, former: _Record | None) -> tuple[_Record, Authority, Files]:
    """Return the secrets and the authority in this directory, and the files for those that had to be created."""
    if former is None:
        tokens = {name: runtime.create_uuid() for name in _TOKENS}
        record = _Record(cluster.datacenter, cluster.domain, create_gossip_key(), tokens, cluster.config_dir, cluster.backup_dir)
    else:
        record = msgspec.structs.replace(former, config_dir=cluster.config_dir, backup_dir=cluster.backup_dir)
    if (record.datacenter, record.domain) != (cluster.datacenter, cluster.domain):
        raise CommandError(f"The cluster in this directory needs the options -dc={record.datacenter} -domain={record.domain}")
    authority, files = open_authority(cluster.domain, may_create=former is None)
    return record, authority, files | {Path(RECORD_FILE): msgspec.json.format(msgspec.json.encode(record)) + b"\n"}


def _read_record() -> _Record:
    try:
        record = msgspec.json.decode(read_file(RECORD_FILE, "Error reading the secrets"), type=_Record)
    except msgspec.DecodeError as error:
        raise CommandError(f"{RECORD_FILE} is damaged: {error}. Restore it from your copy.") from None
    if missing := [name for name in _TOKENS if not record.tokens.get(name)]:
        raise CommandError(f"{RECORD_FILE} is damaged: it lacks the token {missing[0]}. Restore it from your copy.")
    return record


def _describe(cluster: Cluster, changed: Sequence[str], kept: Sequence[Path]) -> str:
    targets = {
        SHARED_CLIENT: f"every other machine with a client agent, {cluster.config_dir}",
        _OPERATOR: "your workstation only",
        _PROMETHEUS: "the machine of Prometheus, /etc/prometheus (or add the job to your prometheus.yml)",
    }
    lines = ["==> Copy the content of each folder:" if changed else "==> No file was written.", ""]
    if changed:
        width = max(map(len, changed)) + 1
        lines += [f"      {f'{one}/':<{width}}  ->  {targets.get(one, f'{one}, {cluster.config_dir}')}" for one in changed] + [""]
    if kept:
        lines += ["==> These files differ from what the command would write. To replace them, add -overwrite:", ""]
        lines += [f"      {path}" for path in kept] + [""]
    steps = _NEXT_STEPS.format(
        program=program_name(),
        config_dir=cluster.config_dir,
        backup_dir=cluster.backup_dir,
        server=cluster.servers[0],
        address=format_https_address(cluster.servers[0]),
        browser_file=BROWSER_FILE,
        password=BROWSER_PASSWORD,
    )
    return "\n".join([*lines, steps])


INIT: Final = Action(
    "init [options] HOST...",
    "Creates the certificates, tokens and configuration of a cluster",
    _init,
    (
        FORMAT,
        Flag("client", FlagType.LIST, "Client agent that gets its own certificate and recovery token. May be repeated."),
        Flag("dc", help="Datacenter of the agents.", default=_DEFAULTS.datacenter),
        Flag("domain", help="Domain of the agents.", default=_DEFAULTS.domain),
        Flag("days", FlagType.INT, "Validity of new certificates in days.", default=365),
        Flag("config-dir", help="Folder on the hosts to which you copy the files.", default=_DEFAULTS.config_dir),
        Flag("backup-dir", help="Folder on the servers for scheduled backups.", default=_DEFAULTS.backup_dir),
        Flag("overwrite", FlagType.BOOL, "Whether to replace settings that differ. Keys, certificates and tokens always remain."),
    ),
    "Each HOST is the IP address or DNS name of a server. The command writes folders to the current directory: one for each "
    "server, and one each for client agents, for you and for Prometheus. Run it again with more hosts to add them.",
)
