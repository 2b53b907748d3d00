"""`init`: the certificates, secrets and configuration files of a production cluster.

The command writes one folder for each host, one for the operator and one for Prometheus. If it runs again in the same directory,
it creates what is missing, with the same authority and secrets. It prepares all files before it writes the first one.

`cluster.json` is the source of all shared secrets, and the other files are derived from it. A later run first compares it with
the running cluster, so that new files get the secrets that are valid now.

Each run is for one datacenter. The first run creates the primary one, and a run with a new `-dc` adds a secondary one.
"""

import ipaddress
import itertools
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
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
from discovery.cli.client import RequestError, StatusError, error_context
from discovery.cli.cluster_comparison import Comparison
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
    read_setting,
    write_new_files,
)
from discovery.cli.cluster_tokens import HostToken, create_missing, create_operator_client, read_token
from discovery.cli.endpoint import SERVERS_VARIABLE
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.output import FORMAT, print_result
from discovery.cli.recommended import (
    Cluster,
    format_configuration,
    format_https_address,
    format_prometheus,
    format_resolver_files,
    format_secrets,
    read_monitoring_files,
)
from discovery.cli.token_replacement import replace_tokens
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
# Settings of the command line for this cluster. Load them in bash or zsh with:  . {operator}/env.sh
discovery_files=$(CDPATH= cd "$(dirname "${{BASH_SOURCE[0]:-$0}}")" && pwd)
export CONSUL_HTTP_ADDR="https://{address}"
# If that server is down, the commands of discovery use the next one. Other programs read only CONSUL_HTTP_ADDR.
export {variable}="{urls}"
export CONSUL_CACERT="$discovery_files/tls/ca.pem"
export CONSUL_CLIENT_CERT="$discovery_files/tls/agent.pem"
export CONSUL_CLIENT_KEY="$discovery_files/tls/agent-key.pem"
export CONSUL_HTTP_TOKEN="$(cat "$discovery_files/management.token")"
"""
_NEXT_STEPS: Final = """\
==> Start each agent, as a user who may read its files:

      {program} agent -config-dir {config_dir}

==> When all servers run, use the cluster from here:

      . {operator}/env.sh
      {program} members

==> Open the web interface through SSH, and log in with the token in {operator}/management.token:

      ssh -N -L 8500:127.0.0.1:8500 {server}
      http://localhost:8500/ui/

    Without SSH, import {operator}/{browser_file} (password: {password}) and the authority {operator}/tls/ca.pem in your browser:

      https://{address}/ui/

==> To let all programs of a machine resolve NAME.service.{domain}, copy the file for its resolver, with mode 644, and restart it:

      {config_dir}/resolver/systemd-resolved.conf  ->  /etc/systemd/resolved.conf.d/discovery.conf
      {config_dir}/resolver/dnsmasq.conf           ->  /etc/dnsmasq.d/discovery.conf
      {config_dir}/resolver/unbound.conf           ->  /etc/unbound/unbound.conf.d/discovery.conf

==> Connect Prometheus to your Alertmanager, and import {prometheus}/dashboard.json into Grafana.
==> Each server saves a backup every hour in {backup_dir}.{backup_access}
==> Protect this directory, and keep a copy: it gives access to the whole cluster."""
_REPLACED_SECRETS: Final = """\
==> Where secrets.hcl has changed, reload the agent after you have copied it.
    An agent that has missed a rotation of the gossip key keeps its stored keys, and cannot join. Stop it, delete
    serf/*.keyring in its data directory, and start it.
"""
_BACKUP_ACCESS: Final = """
    Create this folder for the user of the agent. With systemd, also enter these lines in "systemctl edit discovery":

      [Service]
      ReadWritePaths={backup_dir}
"""


class _Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """Content of `cluster.json`: what a later run of `init` needs to add hosts to the same cluster."""

    datacenter: str
    """Datacenter of the first run."""
    domain: str
    gossip_key: str
    tokens: dict[str, str]
    config_dir: str
    backup_dir: str
    promoted: str = ""
    """Primary datacenter, if that is no longer the first one."""
    directories: dict[str, tuple[str, str]] = {}
    """`config_dir` and `backup_dir` of each added datacenter for which they differ from those of the first datacenter."""
    history_prefixes: dict[str, tuple[str, ...]] = {}
    """`history.kv_prefixes` of each datacenter that records keys."""

    def get_directories(self, datacenter: str) -> tuple[str, str]:
        return self.directories.get(datacenter, (self.config_dir, self.backup_dir))

    def get_primary(self) -> str:
        return self.promoted or self.datacenter

    def get_suffix(self, datacenter: str) -> str:
        """Return the suffix of a datacenter's shared folders, such as `_dc2`.

        It is empty for the first datacenter. Such a folder cannot collide with a host's folder, because host names contain no
        underscore.
        """
        return "" if datacenter == self.datacenter else f"_{datacenter}"


def _init(args: Arguments) -> None:
    former = _read_record() if Path(RECORD_FILE).exists() else None
    if args.flag("create-tokens"):
        _create_all_tokens(args, _require_record(args, former, "create-tokens"))
        return
    if args.texts("replace-token"):
        _replace_tokens(args, _require_record(args, former, "replace-token"))
        return
    datacenters = _find_datacenters(former)
    cluster, clients = _parse_arguments(args, former, datacenters)
    _check_directory(cluster, list(clients))
    comparison = _compare(cluster, former, datacenters) if former else Comparison("", {})
    current = former and msgspec.structs.replace(former, gossip_key=comparison.gossip_key, tokens=comparison.tokens)
    record, authority, files = _open_cluster(cluster, current)
    settings: Files = {}
    shared, operator, prometheus = (name + cluster.suffix for name in (SHARED_CLIENT, _OPERATOR, _PROMETHEUS))
    known_secrets = (read_setting(Path(host, "secrets.hcl"), "replication") for host in cluster.servers)
    replication = next(filter(None, known_secrets), runtime.create_uuid())
    roles = dict.fromkeys(cluster.servers, "server") | dict.fromkeys(clients, "client")
    for host, role in roles.items():
        address = host if is_ip(host) else ""
        name = "" if address or host == shared else host
        secrets, node = Path(host, "secrets.hcl"), clients.get(host, "")
        own_keys = ("agent_recovery", "agent") if node else ("agent_recovery",)
        own_tokens = {key: read_setting(secrets, key) or runtime.create_uuid() for key in own_keys}
        if role == "server" and (cluster.primary or read_setting(secrets, "replication")):
            own_tokens["replication"] = replication
        files |= create_tls_files(cluster, authority, host, role, args.number("days"))
        settings[secrets] = format_secrets(role, record.gossip_key, record.tokens, own_tokens, node).encode()
        settings[Path(host, f"{role}.hcl")] = format_configuration(cluster, role, address=address, name=name).encode()
        settings |= {Path(host, "resolver", file): text.encode() for file, text in format_resolver_files(cluster).items()}
    for folder in (operator, prometheus):
        files |= create_tls_files(cluster, authority, folder, "cli", args.number("days"), for_browser=folder == operator)
    settings[Path(operator, "management.token")] = f"{record.tokens['management']}\n".encode()
    settings[Path(prometheus, "discovery.token")] = f"{record.tokens['metrics']}\n".encode()
    addresses = [format_https_address(host) for host in cluster.servers]
    urls = " ".join(f"https://{address}" for address in addresses)
    environment = _ENVIRONMENT.format(address=addresses[0], variable=SERVERS_VARIABLE, urls=urls, operator=operator)
    settings[Path(operator, "env.sh")] = environment.encode()
    settings[Path(prometheus, "prometheus.yml")] = format_prometheus(cluster).encode()
    settings |= {Path(prometheus, name): data for name, data in read_monitoring_files().items()}

    new = {path: data for path, data in (files | settings).items() if not os.path.lexists(path)}
    different = [path for path, data in settings.items() if path not in new and read_file(str(path), "Error comparing") != data]
    replaced, kept = (different, []) if args.flag("overwrite") else ([], different)
    # Tokens of earlier runs are left alone, because the operator may have deleted them on purpose.
    earlier = _list_tokens(record)
    write_new_files(new)
    if former:
        _save_unknown_secrets({path: settings[path] for path in replaced}, former)
    if (args.flag("overwrite") or cluster.datacenter not in datacenters.values()) and former not in (None, record):
        replace_file(Path(RECORD_FILE), files[Path(RECORD_FILE)])
    elif current != former:
        kept.insert(0, Path(RECORD_FILE))
    for path in replaced:
        replace_file(path, settings[path])
    comparison.differences += _find_stale_datacenters(record, cluster.datacenter)
    changed = list(dict.fromkeys(path.parts[0] for path in (*new, *replaced) if path.parent.name))
    tokens = [token for token in _list_tokens(record) if token not in earlier]
    is_done, report = _create_new_tokens(tokens, former and record)
    result = {"Created": list(map(str, new)), "Replaced": list(map(str, replaced)), "Different": list(map(str, kept))}
    result |= {"CreatedTokens": [], "MissingTokens": []}
    result["CreatedTokens" if is_done else "MissingTokens"] = [token.description for token in tokens]
    result |= {"ClusterDifferences": comparison.differences, "NotCompared": comparison.not_compared}
    if any(path.name == "secrets.hcl" for path in replaced):
        report.append(_REPLACED_SECRETS)
    if former:
        report += _describe_comparison(comparison)
    print_result(args, _describe(cluster, changed, kept, report, has_new_files=bool(new)), result)
    if args.flag("promote"):
        print(
            f"Note: {cluster.datacenter} keeps the tokens, policies and intentions that it has last copied. After the promotion,"
            " repeat the revocations and denials that may not have reached it.",
            file=sys.stderr,
        )


# --- Comparison -----------------------------------------------------------------------------------------------------


def _compare(cluster: Cluster, record: _Record, datacenters: Mapping[str, str]) -> Comparison:
    """Compare the files in the current directory with the running servers of this run's datacenter.

    If this run adds a new datacenter, compare the files with the servers of the primary datacenter instead.
    """
    comparison = Comparison(record.gossip_key, record.tokens)
    is_known = cluster.datacenter in datacenters.values()
    datacenter = cluster.datacenter if is_known else record.get_primary()
    servers = [host for host in list_hosts("server") if datacenters[host] == datacenter] or list(cluster.servers)
    operator = _OPERATOR + record.get_suffix(datacenter)
    client = create_operator_client(operator, servers, "")
    try:
        comparison.compare_authority(client, f"{record.domain}-agent-ca.pem")
    except (RequestError, CommandError) as error:
        comparison.not_compared.append(f"No server of {datacenter} can be used: {error}")
        return comparison
    own_tokens = [token for token in _list_tokens(record) if token.datacenter == datacenter]
    steps: dict[str, Callable[[], None]] = {
        "Shared tokens": lambda: comparison.compare_tokens(client, _read_copies(record, datacenters)),
        "Tokens of single hosts": lambda: comparison.compare_host_tokens(client, own_tokens),
        "Gossip key": lambda: comparison.compare_gossip_key(client),
        "Servers": lambda: comparison.compare_servers(client, cluster.servers if is_known else servers),
    }
    for subject, step in steps.items():
        try:
            step()
        except RequestError as error:
            comparison.not_compared.append(f"{subject}: {error}")
    return comparison


def _read_copies(record: _Record, datacenters: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the secrets that the generated files contain for each shared token. The key is the token's name.

    They can differ from `record` if the operator has entered a newer secret in one of these files.
    """
    secrets = [Path(host, "secrets.hcl") for host in list_hosts("server")]
    copies = {
        name: [read_setting(path, name.replace("management", "initial_management")) for path in secrets] for name in _TOKENS
    }
    for suffix in sorted({record.get_suffix(datacenter) for datacenter in datacenters.values()}):
        files = {
            "management": Path(_OPERATOR + suffix, "management.token"),
            "metrics": Path(_PROMETHEUS + suffix, "discovery.token"),
        }
        for name, path in files.items():
            if path.is_file():
                copies[name].insert(0, read_file(str(path), "Error reading the token").decode(errors="replace").strip())
    return copies


def _find_stale_datacenters(record: _Record, own: str) -> list[str]:
    """Return advice for each other datacenter whose servers' files have different shared secrets than `record`.

    A run of `init` rewrites only the files of its own datacenter, `own`.
    """
    expected = {"encrypt": record.gossip_key, "initial_management": record.tokens["management"]}
    expected |= {name: record.tokens[name] for name in INITIAL_POLICIES}
    datacenters, servers = _find_datacenters(record), list_hosts("server")
    stale = {
        datacenters[host]
        for host in servers
        if any(read_setting(Path(host, "secrets.hcl"), key) != value for key, value in expected.items())
    }
    return [
        f"The folders of {name} have other secrets. Run:\n{program_name()} init -overwrite -dc={name} -domain={record.domain} "
        + " ".join(host for host in servers if datacenters[host] == name)
        for name in sorted(stale - {own})
    ]


def _describe_comparison(comparison: Comparison) -> list[str]:
    sections = {
        "==> This directory differs from the cluster:": comparison.differences,
        "==> NOT compared with the cluster, so the gossip key or tokens here may be outdated:": comparison.not_compared,
    }
    lines = []
    for title, texts in sections.items():
        if texts:
            lines += [title, "", *(f"      {text}".replace("\n", "\n        ") for text in texts), ""]
    return lines or [
        f"==> The running cluster has the gossip key and the tokens of {RECORD_FILE}, this authority and these servers.",
        "",
    ]


# --- Tokens ---------------------------------------------------------------------------------------------------------


def _list_tokens(record: _Record) -> list[HostToken]:
    """Return the tokens that must be created over the API: those of named client agents, and those for replication.

    A datacenter that has become the primary one needs no replication token.
    """
    tokens = (read_token(folder, datacenter) for folder, datacenter in _find_datacenters(record).items())
    return list(dict.fromkeys(token for token in tokens if token and (token.node or token.datacenter != record.get_primary())))


def _send_tokens(tokens: Sequence[HostToken], record: _Record) -> list[HostToken]:
    primary, datacenters = record.get_primary(), _find_datacenters(record)
    servers = [host for host in list_hosts("server") if datacenters[host] == primary]
    return create_missing(tokens, servers, _OPERATOR + record.get_suffix(primary), record.tokens["management"])


def _create_new_tokens(tokens: Sequence[HostToken], record: _Record | None) -> tuple[bool, list[str]]:
    """Create missing tokens in the running cluster.

    Return whether all exist now, and the lines to print. `record` is None if the cluster is new.
    """
    if not tokens:
        return True, []
    names, command = [f"      {token.description}" for token in tokens], f"{program_name()} init -create-tokens"
    reason = "the servers do not run yet"
    if record is not None:
        try:
            _send_tokens(tokens, record)
            return True, ["==> These tokens were created:", "", *names, ""]
        except StatusError as error:
            raise CommandError(f"The files are written, but not all tokens: {error}. Correct that, and run: {command}") from None
        except RequestError as error:
            reason = f"no server of {record.get_primary()} responds ({error})"
    steps = ["    The agents need them. When the servers run, create them:", "", f"      {command}", ""]
    return False, [f"==> These tokens do NOT exist yet, because {reason}:", "", *names, "", *steps]


def _require_record(args: Arguments, record: _Record | None, flag: str) -> _Record:
    """Return the record of the earlier runs, for a `flag` that applies to the whole directory.

    Raise `UsageError` if hosts or other options are given too, and `CommandError` if there is no record.
    """
    if args.positional or set(args.explicit) - {flag, "format"}:
        raise UsageError(f"-{flag} applies to all folders of this directory. Leave out the hosts and the other options")
    if record is None:
        raise CommandError(f"{RECORD_FILE} is missing. Run the command in the directory of `{program_name()} init`.")
    return record


def _replace_tokens(args: Arguments, record: _Record) -> None:
    primary, datacenters = record.get_primary(), _find_datacenters(record)
    servers = [host for host in list_hosts("server") if datacenters[host] == primary]
    if not servers:
        raise CommandError(f"No folder is for a server of {primary}. Run `{program_name()} init` with the servers.")
    client = create_operator_client(_OPERATOR + record.get_suffix(primary), servers, record.tokens["management"])
    own = {folder: read_token(folder, datacenter) for folder, datacenter in datacenters.items()}
    with error_context("Error replacing the tokens, no file was changed"):
        files, accessors = replace_tokens(client, args.texts("replace-token"), record.tokens, own)
    lines = ["==> These files have new tokens. Copy them to their machines, and reload the agents:", ""]
    lines += [f"      {path}" for path in files if path.parent.name]
    if accessors:
        lines += ["", "==> The old tokens still work. When all machines have their files, delete them:", ""]
        lines += [f"      . {_OPERATOR + record.get_suffix(primary)}/env.sh"]
        lines += [f"      {program_name()} acl token delete -id={accessor}" for accessor in accessors]
    print_result(args, "\n".join(lines), {"Replaced": list(map(str, files)), "OldAccessors": accessors})


def _create_all_tokens(args: Arguments, record: _Record) -> None:
    with error_context("Error creating the tokens"):
        names = [token.description for token in _send_tokens(_list_tokens(record), record)]
    print_result(args, "\n".join(f"==> Created: {name}" for name in names) or "==> All tokens exist.", {"CreatedTokens": names})


# --- Arguments ------------------------------------------------------------------------------------------------------


def _find_datacenters(record: _Record | None) -> dict[str, str]:
    """Return the datacenter of each folder with the files of an agent."""
    files = {host: Path(host, f"{role}.hcl") for role in ("server", "client") for host in list_hosts(role)}
    return {host: read_setting(file, "datacenter") or record.datacenter for host, file in files.items()} if record else {}


def _parse_arguments(args: Arguments, former: _Record | None, datacenters: Mapping[str, str]) -> tuple[Cluster, dict[str, str]]:
    """Return the cluster, and the folders of its client agents with their node names, including those of earlier runs."""
    named = [(_parse_host(host), node) for node, _, host in (text.rpartition("=") for text in args.texts("client"))]
    servers, clients, datacenter = tuple(map(_parse_host, args.positional)), [host for host, _ in named], args.text("dc")
    check_names(servers, clients, datacenter)
    wan_servers = tuple(host for host in list_hosts("server") if datacenters.get(host, datacenter) != datacenter)
    if len({":" in host for host in (*servers, *clients, *wan_servers) if is_ip(host)}) > 1:
        raise CommandError("The hosts have IPv4 and IPv6 addresses, which cannot reach each other. Use one kind for all hosts.")
    if not _DNS_NAME.fullmatch(args.text("domain")):
        raise CommandError(f"-domain={args.text('domain')} is not a DNS name in lower case")
    directories = {flag: args.text(flag).rstrip("/") for flag in ("config-dir", "backup-dir")}
    if former:
        recorded = dict(zip(directories, former.get_directories(datacenter), strict=True))
        directories |= {flag: directory for flag, directory in recorded.items() if flag not in args.explicit}
    for flag, directory in directories.items():
        if not _DIRECTORY.fullmatch(directory):
            raise CommandError(f"-{flag}={directory} is not an absolute path of letters, digits and the signs ._-@:+")
    primary, suffix = _choose_primary(args, former, datacenters), former.get_suffix(datacenter) if former else ""
    for host in (*servers, *clients):
        if former and datacenters.get(host, datacenter) != datacenter:
            raise CommandError(f"{host} has files here, and needs the options -dc={datacenters[host]} -domain={former.domain}")
    known = [host for host in list_hosts("client") if host not in servers and datacenters.get(host) == datacenter]
    config_dir, backup_dir = directories["config-dir"], directories["backup-dir"]
    prefixes = _choose_history_prefixes(args, former)
    cluster = Cluster(servers, datacenter, args.text("domain"), config_dir, backup_dir, primary, wan_servers, suffix, prefixes)
    shared = SHARED_CLIENT + suffix
    nodes = _name_nodes(dict(named) | {host: "" for host in known if host not in (*clients, shared)}, servers)
    return cluster, nodes | {shared: ""}


def _choose_history_prefixes(args: Arguments, former: _Record | None) -> tuple[str, ...]:
    """Return the values of `-history-prefix`, or the previous run's if the flag is not given.

    The old prefixes are kept because a server erases the recorded values of a prefix that is no longer configured.
    """
    prefixes = args.texts("history-prefix")
    if "" in prefixes:
        raise CommandError("-history-prefix is empty. To record all keys, including secrets, set it to /")
    for prefix in prefixes:
        if not prefix.isprintable() or "${" in prefix:
            raise CommandError(f"-history-prefix={prefix!r} cannot be written to the configuration. Use a shorter prefix.")
    recorded = former.history_prefixes.get(args.text("dc"), ()) if former else ()
    return tuple(prefix.lstrip("/") for prefix in prefixes) or recorded


def _choose_primary(args: Arguments, former: _Record | None, datacenters: Mapping[str, str]) -> str:
    """Return the primary datacenter, or an empty text if it is the one of this run."""
    datacenter = args.text("dc")
    if former is None:
        if args.flag("promote"):
            raise CommandError(f"-promote needs the directory with the files of all datacenters, but {RECORD_FILE} is missing")
        return ""
    primary, servers = former.get_primary(), {datacenters[host] for host in list_hosts("server")}
    is_new = datacenter not in (primary, *servers)
    # A forgotten or mistyped option must not add a datacenter to the wrong directory, or promote an empty one.
    if former.domain != args.text("domain") or (is_new and "dc" not in args.explicit):
        raise CommandError(f"The cluster in this directory needs the options -dc={primary} -domain={former.domain}")
    if datacenter == primary:
        return ""
    if not args.flag("promote"):
        return primary
    if is_new or not args.flag("overwrite"):
        raise CommandError("-promote replaces the settings of an existing secondary datacenter. Check -dc, and add -overwrite.")
    if primary in servers:
        raise CommandError(f"The servers of {primary} would remain primary too. Stop them for good, and delete their folders.")
    return ""


def _name_nodes(clients: Mapping[str, str], servers: Sequence[str]) -> dict[str, str]:
    """Return the node name of each client agent. `clients` has the name that the user chose for each, or an empty text."""
    owners = {host.partition(".")[0]: host for host in servers if not is_ip(host)}
    nodes = {}
    for host, chosen in clients.items():
        secrets = Path(host, "secrets.hcl")
        derived = re.sub("[.:]", "-", host).strip("-") if is_ip(host) else host.partition(".")[0]
        node = nodes[host] = read_setting(secrets, "node_name") if secrets.exists() else chosen or derived
        if chosen not in ("", node):
            raise CommandError(f"{secrets} is not for the node {chosen}. To get a new token with that name, delete the file.")
        if node and not re.fullmatch(_LABEL, node):
            raise CommandError(f"{node!r} is not a node name of at most 63 lower-case letters, digits and hyphens")
        if node and owners.setdefault(node, host) != host:
            raise CommandError(f"{host} and {owners[node]} would both be the node {node}. Choose a name with -client=NODE=HOST.")
    return nodes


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
    """Raise `CommandError` if the hosts of this run conflict with the files in the current directory.

    For example, a server of an earlier run is not named again. An even number of servers for a new datacenter is refused too.
    """
    known, count = [host for host in list_hosts("server") if host not in cluster.wan_servers], len(cluster.servers)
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
    if count % 2 == 0 and not known:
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
    """Return the cluster's secrets, its certificate authority, and the files that must be written to store both.

    `former` is the record of an earlier `init` in the working directory. If it is None, the secrets are new.
    """
    if former is None:
        tokens = {name: runtime.create_uuid() for name in _TOKENS}
        record = _Record(cluster.datacenter, cluster.domain, create_gossip_key(), tokens, cluster.config_dir, cluster.backup_dir)
    elif former.get_directories(cluster.datacenter) == (cluster.config_dir, cluster.backup_dir):
        record = former
    elif cluster.datacenter == former.datacenter:
        record = msgspec.structs.replace(former, config_dir=cluster.config_dir, backup_dir=cluster.backup_dir)
    else:
        own = {cluster.datacenter: (cluster.config_dir, cluster.backup_dir)}
        record = msgspec.structs.replace(former, directories=former.directories | own)
    if cluster.history_prefixes:
        prefixes = record.history_prefixes | {cluster.datacenter: cluster.history_prefixes}
        record = msgspec.structs.replace(record, history_prefixes=prefixes)
    if not cluster.primary and cluster.datacenter != record.get_primary():
        record = msgspec.structs.replace(record, promoted=cluster.datacenter)
    authority, files = open_authority(cluster.domain, may_create=former is None)
    return record, authority, files | {Path(RECORD_FILE): msgspec.json.format(msgspec.json.encode(record)) + b"\n"}


def _save_unknown_secrets(replacements: Files, former: _Record) -> None:
    """Back up the files with secrets that would lose an unknown line when they are overwritten with `replacements`.

    A line is unknown if it contains none of the secrets in `former`. Such a line may be the only copy of a token.
    """
    known = [secret.encode() for secret in (former.gossip_key, *former.tokens.values())]
    folder = next(path for number in itertools.count(1) if not os.path.lexists(path := Path(f"replaced_{number}")))
    copies = {}
    for path, data in replacements.items():
        if path.name == "secrets.hcl" or path.suffix == ".token":
            old = read_file(str(path), "Error comparing")
            lost = set(map(bytes.strip, old.splitlines())) - set(map(bytes.strip, data.splitlines()))
            if any(line and not line.startswith(b"#") and not any(secret in line for secret in known) for line in lost):
                copies[folder / path] = old
    write_new_files(copies)
    if copies:
        print(
            f"Warning: these files had values that {RECORD_FILE} lacks, and were saved: {' '.join(map(str, copies))}."
            f" Move what you still need to {RECORD_FILE} or to a file of your own, and then delete {folder}.",
            file=sys.stderr,
        )


def _read_record() -> _Record:
    try:
        record = msgspec.json.decode(read_file(RECORD_FILE, "Error reading the secrets"), type=_Record)
    except msgspec.DecodeError as error:
        raise CommandError(f"{RECORD_FILE} is damaged: {error}. Restore it from your copy.") from None
    if missing := [name for name in _TOKENS if not record.tokens.get(name)]:
        raise CommandError(f"{RECORD_FILE} is damaged: it lacks the token {missing[0]}. Restore it from your copy.")
    return record


def _describe(
    cluster: Cluster, changed: Sequence[str], kept: Sequence[Path], report: Sequence[str], *, has_new_files: bool
) -> str:
    targets = {
        SHARED_CLIENT + cluster.suffix: f"every other machine with a client agent, {cluster.config_dir}",
        _OPERATOR + cluster.suffix: "your workstation only",
        _PROMETHEUS + cluster.suffix: "the machine of Prometheus, /etc/prometheus (or add the jobs and the rules to yours)",
    }
    lines = ["==> Copy the content of each folder:" if changed else "==> No file was written.", ""]
    if changed:
        width = max(map(len, changed)) + 1
        lines += [f"      {f'{one}/':<{width}}  ->  {targets.get(one, f'{one}, {cluster.config_dir}')}" for one in changed] + [""]
    if kept:
        lines += ["==> These files differ from what the command would write. To replace them, add -overwrite:", ""]
        lines += [f"      {path}" for path in kept] + [""]
    is_writable = Path(cluster.backup_dir).is_relative_to(Path(_DEFAULTS.backup_dir).parent)
    # The steps would hide the report. But they have the line for the unit, which a changed -backup-dir may need.
    if is_writable and not has_new_files:
        return "\n".join([*lines, *report]).rstrip()
    steps = _NEXT_STEPS.format(
        program=program_name(),
        operator=_OPERATOR + cluster.suffix,
        prometheus=_PROMETHEUS + cluster.suffix,
        domain=cluster.domain,
        config_dir=cluster.config_dir,
        backup_dir=cluster.backup_dir,
        backup_access="" if is_writable else _BACKUP_ACCESS.format(backup_dir=cluster.backup_dir),
        server=cluster.servers[0],
        address=format_https_address(cluster.servers[0]),
        browser_file=BROWSER_FILE,
        password=BROWSER_PASSWORD,
    )
    return "\n".join([*lines, *report, steps])


INIT: Final = Action(
    "init [options] HOST...",
    "Creates the certificates, tokens and configuration of a cluster",
    _init,
    (
        FORMAT,
        Flag("client", FlagType.LIST, "Client agent with its own certificate and tokens, as HOST or NODE=HOST. May be repeated."),
        Flag("dc", help="Datacenter of the agents. A new one becomes a secondary datacenter.", default=_DEFAULTS.datacenter),
        Flag("domain", help="Domain of the agents.", default=_DEFAULTS.domain),
        Flag("days", FlagType.INT, "Validity of new certificates in days.", default=365),
        Flag("config-dir", help="Folder on the hosts to which you copy the files.", default=_DEFAULTS.config_dir),
        Flag("backup-dir", help="Folder on the servers for scheduled backups.", default=_DEFAULTS.backup_dir),
        Flag("history-prefix", FlagType.LIST, 'Prefix of keys whose values are recorded, for "kv rollback". May be repeated.'),
        Flag("overwrite", FlagType.BOOL, "Whether to replace settings and secrets that differ. Certificates always remain."),
        Flag("promote", FlagType.BOOL, "Whether the datacenter replaces a primary one that is lost. Needs -overwrite."),
        Flag("create-tokens", FlagType.BOOL, "Whether to only create the tokens of all folders that the running cluster lacks."),
        Flag(
            "replace-token",
            FlagType.LIST,
            "Token to replace in the running cluster and in all files: management, agent, dns, metrics, or the folder of an "
            "agent for its own tokens. May be repeated.",
        ),
    ),
    "Each HOST is the IP address or DNS name of a server. The command writes folders to the current directory: one for each "
    "server, and one each for client agents, for you and for Prometheus. Run it again with more hosts to add them, or "
    "with another -dc to add a datacenter. It then creates the tokens of new folders at a server of the primary datacenter. "
    "Each later run compares the directory with the running cluster, adopts its gossip key, and names other differences.",
    examples=("10.0.0.1 10.0.0.2 10.0.0.3",),
)
