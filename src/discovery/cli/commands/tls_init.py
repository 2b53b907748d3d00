"""`tls init`: the certificates, the gossip key and the configuration files of a cluster.

The command writes one directory for each host. If it runs again in the same directory, it creates only what is missing, with the
same CA and gossip key. `init` writes a more complete setup. This command remains for clusters that were set up with it.
"""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.cli.action import Action
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.init.cluster_files import (
    GOSSIP_KEY_FILE,
    RECORD_FILE,
    SHARED_CLIENT,
    check_names,
    create_gossip_key,
    create_tls_files,
    ignore_secrets,
    is_ip,
    list_hosts,
    open_ca,
    write_new_files,
)
from discovery.cli.init.recommended_config import Cluster, format_tls
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import read_text
from discovery.config.addresses import ROUTE_TEMPLATE

# Less strict than in `init`, because the directories of earlier runs have these names.
_DNS_NAME: Final = re.compile(r"(?!-)[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*")
_ADVICE: Final = "For a new cluster, use `discovery init`: it also sets up ACLs, the web UI, metrics and backups."

_TEMPLATE: Final = """\
# Configuration of {title}. "discovery tls init" created it with the certificates in the directory tls.
# It contains the gossip key, so only the user of the agent may read it.

datacenter = {datacenter}
{domain}data_dir   = "/var/lib/discovery"
{server}retry_join = {servers}
bind_addr  = {address}

# Gossip, ports 8301 and 8302. All agents have the same key.
encrypt = {gossip_key}

# RPC and Raft, port 8300, and HTTPS, if ports.https is set.
{tls}"""


def _init(args: Arguments) -> None:
    servers = args.positional
    clients = args.texts("client") or (SHARED_CLIENT,)
    _check_arguments(args, servers, clients)
    cluster = Cluster(tuple(servers), args.text("dc"), args.text("domain"))
    ca, files = open_ca(cluster.domain, may_create=True)
    if Path(GOSSIP_KEY_FILE).exists():
        gossip_key = read_text(GOSSIP_KEY_FILE, "Error reading the gossip key").strip()
    else:
        gossip_key = create_gossip_key()
        files[Path(GOSSIP_KEY_FILE)] = f"{gossip_key}\n".encode()
    roles = dict.fromkeys(servers, "server") | dict.fromkeys(clients, "client")
    created = [host for host, role in roles.items() if not Path(host, f"{role}.hcl").exists()]
    for host in created:
        if os.path.lexists(key := Path(host, "tls/agent-key.pem")):
            # Its certificate may be for the other role.
            raise CommandError(f"{key} already exists.")
        files |= create_tls_files(cluster, ca, host, roles[host], args.number("days"))
        # Written last, because it marks the directory as complete.
        files[Path(host, f"{roles[host]}.hcl")] = _format_configuration(args, host, roles[host], gossip_key).encode()
    ignore_secrets(has_secret_settings=True)
    write_new_files(files)
    result = {"CA": f"{args.text('domain')}-agent-ca.pem", "Servers": servers, "Clients": clients, "Created": created}
    print_result(args, f"{_describe(args, created)}\n==> {_ADVICE}", result)


def _check_arguments(args: Arguments, servers: Sequence[str], clients: Sequence[str]) -> None:
    """Reject invalid arguments before the first file is written."""
    check_names(servers, clients, args.text("dc"))
    if Path(RECORD_FILE).exists() and not Path(GOSSIP_KEY_FILE).exists() and list_hosts("server"):
        # A new gossip key would not fit the files that are there.
        raise CommandError("This directory is from `discovery init`. Add hosts with that command.")
    for host in (*servers, *clients):
        if not is_ip(host) and not _DNS_NAME.fullmatch(host):
            raise CommandError(f"{host!r} is neither an IP address nor a DNS name")
    if not _DNS_NAME.fullmatch(args.text("domain")):
        raise CommandError(f"-domain={args.text('domain')} is not a DNS name")
    if missing := [host for host in list_hosts("server") if host not in servers]:
        # A new server that does not know the others would form a cluster of its own.
        raise CommandError(f"The cluster in this directory has more servers. List them too: {' '.join(missing)}")


def _format_configuration(args: Arguments, host: str, role: str, gossip_key: str) -> str:
    servers = args.positional
    domain = args.text("domain")
    return _TEMPLATE.format(
        title="client agents" if host == SHARED_CLIENT else f"the {role} {host}",
        datacenter=json.dumps(args.text("dc")),
        domain=f"domain     = {json.dumps(domain)}\n" if domain != "consul" else "",
        server=f"server     = true\n\nbootstrap_expect = {len(servers)}\n" if role == "server" else "",
        servers=json.dumps(servers),
        address=json.dumps(host if is_ip(host) else ROUTE_TEMPLATE),
        gossip_key=json.dumps(gossip_key),
        tls=format_tls(args.text("config-dir").rstrip("/")),
    )


def _describe(args: Arguments, created: Sequence[str]) -> str:
    if not created:
        return "==> All hosts have their files already. Use `tls cert renew` to renew certificates."
    target = args.text("config-dir")
    name = program_name()
    lines = ["==> Copy the content of each directory to its host:", ""]
    for host in created:
        machine = "every machine with a client agent" if host == SHARED_CLIENT else host
        lines.append(f"      {host}/  ->  {machine}, {target}")
    lines += [
        "",
        "==> Start each agent, as a user who may read these files:",
        "",
        f"      {name} agent -config-dir {target}",
        "",
        f"==> Keep this directory away from the hosts: with {args.text('domain')}-agent-ca-key.pem, anyone can act as a server.",
    ]
    return "\n".join(lines)


INIT: Final = Action(
    "tls init [options] HOST...",
    "Generates certificates and configuration files for a cluster",
    _init,
    (
        FORMAT,
        Flag(
            "client",
            FlagType.LIST,
            "Host that runs a client agent. May be repeated. Default: all client agents share one certificate.",
        ),
        Flag("dc", help="Datacenter the agents run in.", default="dc1"),
        Flag("domain", help="DNS domain that the agents use.", default="consul"),
        Flag("days", FlagType.INT, "Number of days that agent certificates are valid.", default=365),
        Flag("config-dir", help="Directory where you will install the files on each host.", default="/etc/discovery"),
    ),
    "Each HOST is the IP address or DNS name of a server. The command writes a CA and a gossip key to the "
    "current directory, and one directory for each host. Run it again with more hosts to add them to the cluster. " + _ADVICE,
    examples=("10.0.0.1 10.0.0.2 10.0.0.3",),
)
