"""`init`: the certificates, secrets and configuration files of a production cluster.

The command writes one directory for each host, one for the operator and one for Prometheus. If it runs again in the same
directory, it creates what is missing, with the same CA and secrets. It prepares all files before it writes the first one.

`site.hcl` and `prometheus.yml` belong to the operator, and are created once. `-overwrite` replaces the other settings, but stops
if the operator has edited them (`generated_files.py`).

`cluster.json` is the source of all shared secrets, and the other files are derived from it. A later run first compares it with
the running cluster, so that new files get the secrets that are valid now.

Each run is for one datacenter. The first run creates the primary one, and a run with a new `-dc` adds a secondary one.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from discovery.acl.identities import INITIAL_POLICIES
from discovery.api_client.client import RequestError, StatusError
from discovery.api_client.errors import EndpointError
from discovery.base.identifiers import get_host, parse_ip
from discovery.cli.action import Action
from discovery.cli.certificates import (
    BROWSER_FILE,
    BROWSER_PASSWORD,
    Ca,
    replace_file,
)
from discovery.cli.client import error_context
from discovery.cli.endpoint import SERVERS_VARIABLE
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.init.cluster_comparison import Comparison
from discovery.cli.init.cluster_files import (
    GOSSIP_KEY_FILE,
    RECORD_FILE,
    SHARED_CLIENT,
    Files,
    check_names,
    create_gossip_key,
    create_tls_files,
    ignore_secrets,
    ignore_site_secrets,
    is_ip,
    list_certificate_names,
    list_hosts,
    open_ca,
    read_setting,
    write_new_files,
)
from discovery.cli.init.cluster_tokens import HostToken, create_missing, create_operator_client, read_token
from discovery.cli.init.copy_script import COPY_SCRIPT
from discovery.cli.init.generated_files import (
    CHECKSUM_FILE,
    describe_edits,
    describe_possible_edits,
    find_edits,
    list_settings,
    read_checksums,
    record_checksums,
    save_copies,
)
from discovery.cli.init.prometheus_servers import describe_remaining_steps, replace_servers
from discovery.cli.init.recommended_config import (
    NOTICE,
    SITE_FILE,
    Cluster,
    format_configuration,
    format_https_address,
    format_prometheus,
    format_resolver_files,
    format_secrets,
    format_site,
    read_monitoring_files,
)
from discovery.cli.init.retirement import Datacenter, Retirement
from discovery.cli.init.token_replacement import replace_tokens
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import read_file, read_text
from discovery.tasks import runtime

_OPERATOR: Final = "operator"
_PROMETHEUS: Final = "prometheus"
_TOKENS: Final = ("management", *INITIAL_POLICIES)
_LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
# A last label of digits is a mistyped IP address.
_DNS_NAME: Final = re.compile(rf"(?=.{{1,253}}\Z)(?:{_LABEL}\.)*(?!\d+\Z){_LABEL}")
_DIRECTORY: Final = re.compile(r"(?:/[\w.@:+-]+)+")
_ATTRIBUTES_FILE: Final = ".gitattributes"
_DEFAULTS: Final = Cluster(())

_ENVIRONMENT: Final = """\
{notice} Your settings belong in site.sh in this directory.
# CLI settings for this cluster. Load them in bash or zsh with:  . {operator}/env.sh
discovery_files=$(CDPATH= cd "$(dirname "${{BASH_SOURCE[0]:-$0}}")" && pwd)
export CONSUL_HTTP_ADDR="https://{address}"
# If that server is down, the commands of discovery use the next one. Other tools read only CONSUL_HTTP_ADDR.
export {variable}="{urls}"
export CONSUL_CACERT="$discovery_files/tls/ca.pem"
export CONSUL_CLIENT_CERT="$discovery_files/tls/agent.pem"
export CONSUL_CLIENT_KEY="$discovery_files/tls/agent-key.pem"
export CONSUL_HTTP_TOKEN="$(cat "$discovery_files/management.token")"
if [ -f "$discovery_files/site.sh" ]; then . "$discovery_files/site.sh"; fi
"""
_NEXT_STEPS: Final = """\
==> Start the agent on each host with "systemctl enable --now discovery". Without systemd, run this as a user who can read
    its files:

      {program} agent -config-dir {config_dir}

==> Once all servers are running, use the cluster from here:

      . {operator}/env.sh
      {program} members

==> Open the web UI through an SSH tunnel, and log in with the token in {operator}/management.token:

      ssh -N -L 8500:127.0.0.1:8500 {server}
      http://localhost:8500/ui/

    Without SSH, import {operator}/{browser_file} (password: {password}) and the CA {operator}/tls/ca.pem into your browser:

      https://{address}/ui/

==> To resolve NAME.service.{domain} system-wide, copy the file for your resolver with mode 644, and restart the resolver:

      {config_dir}/resolver/systemd-resolved.conf  ->  /etc/systemd/resolved.conf.d/discovery.conf
      {config_dir}/resolver/dnsmasq.conf           ->  /etc/dnsmasq.d/discovery.conf
      {config_dir}/resolver/unbound.conf           ->  /etc/unbound/unbound.conf.d/discovery.conf

==> Put your own settings in each agent's site.hcl. It contains suggestions, and init never overwrites it.
==> Add your Alertmanager to {prometheus}/prometheus.yml, and import {prometheus}/dashboard.json into Grafana.
==> Each server saves a backup every hour in {backup_dir}.{backup_access}
==> Protect this directory, and keep a copy: it gives access to the whole cluster."""
_REPLACED_SECRETS: Final = """\
==> If secrets.hcl changed, reload the agent after you copy it.
    An agent that missed a gossip key rotation keeps its stored keys and cannot join. Stop it, delete
    serf/*.keyring in its data directory, and start it.
"""
_BACKUP_ACCESS: Final = """
    Create this directory for the agent's user. With systemd, also add these lines using "systemctl edit discovery":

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
        """Return the suffix of a datacenter's shared directories, such as `_dc2`.

        It is empty for the first datacenter. Such a directory cannot collide with a host's directory, because host names contain
        no underscore.
        """
        return "" if datacenter == self.datacenter else f"_{datacenter}"


class _Changes(NamedTuple):
    """Files that a run has created or replaced, those that differ but remain, and the steps that are left to the operator."""

    created: list[Path]
    replaced: list[Path]
    kept: list[Path]
    steps: list[str]


def _init(args: Arguments) -> None:
    former = _read_record() if Path(RECORD_FILE).exists() else None
    if args.flag("create-tokens"):
        _create_all_tokens(args, _require_record(args, former, "create-tokens"))
    elif args.texts("replace-token"):
        _replace_tokens(args, _require_record(args, former, "replace-token"))
    elif "retire" in args.explicit:
        _retire(args, _require_record(args, former, "retire", "dc"))
    else:
        _write_datacenter(args, former)
    ignore_secrets()
    ignore_site_secrets()


def _write_datacenter(args: Arguments, former: _Record | None) -> None:
    """Write the directories of one datacenter, create the tokens of its new directories, and print the result."""
    if args.flag("discard-edits") and not args.flag("overwrite"):
        raise UsageError("-discard-edits has no effect without -overwrite. Add that option")
    datacenters = _find_datacenters(former)
    cluster, clients = _parse_arguments(args, former, datacenters)
    _check_directory(cluster, list(clients))
    comparison = _compare(cluster, former, datacenters) if former else Comparison("", {})
    current = former and msgspec.structs.replace(former, gossip_key=comparison.gossip_key, tokens=comparison.tokens)
    record, ca, files = _open_cluster(cluster, current)
    initial, certificate_steps = _create_initial_files(cluster, clients, ca, args.number("days"))
    files |= initial
    # Tokens of earlier runs are left alone, because the operator may have deleted them on purpose.
    earlier = _list_tokens(record)
    changes = _write_files(args, cluster, clients, files, record, former)
    comparison.differences += _find_stale_datacenters(record, cluster.datacenter)
    tokens = [token for token in _list_tokens(record) if token not in earlier]
    is_done, report = _create_new_tokens(tokens, former and record)
    paths = {"Created": changes.created, "Replaced": changes.replaced, "Different": changes.kept}
    result = {key: list(map(str, values)) for key, values in paths.items()}
    result |= {"CreatedTokens": [], "MissingTokens": []}
    result["CreatedTokens" if is_done else "MissingTokens"] = [token.description for token in tokens]
    result |= {"ClusterDifferences": comparison.differences, "NotCompared": comparison.not_compared}
    if any(path.name == "secrets.hcl" for path in changes.replaced):
        report.append(_REPLACED_SECRETS)
    if former:
        report += _describe_comparison(comparison)
    print_result(args, _describe(cluster, changes, report), result)
    recorded = former.history_prefixes.get(cluster.datacenter, ()) if former else ()
    if dropped := [prefix or "/" for prefix in recorded if prefix not in cluster.history_prefixes]:
        changes.steps.append(f"-history-prefix replaces the earlier list. To keep recording {' '.join(dropped)}, list it too.")
    if args.flag("promote"):
        changes.steps.append(
            f"{cluster.datacenter} keeps the tokens, policies and intentions that it last replicated. After the promotion,"
            " reapply any revocations and denials that may not have reached it."
        )
    for step in (*changes.steps, *certificate_steps):
        print(f"Note: {step}", file=sys.stderr)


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
        comparison.compare_ca(client, f"{record.domain}-agent-ca.pem")
    except (RequestError, EndpointError, CommandError) as error:
        comparison.not_compared.append(f"No usable server in {datacenter}: {error}")
        return comparison
    own_tokens = [token for token in _list_tokens(record) if token.datacenter == datacenter]
    steps: dict[str, Callable[[], None]] = {
        "Shared tokens": lambda: comparison.compare_tokens(client, _read_copies(record, datacenters)),
        "Per-host tokens": lambda: comparison.compare_host_tokens(client, own_tokens),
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
    datacenters = _find_datacenters(record)
    servers = list_hosts("server")
    stale = {
        datacenters[host]
        for host in servers
        if any(read_setting(Path(host, "secrets.hcl"), key) != value for key, value in expected.items())
    }
    return [
        f"The directories of {name} have different secrets. "
        f"Run:\n{program_name()} init -overwrite -dc={name} -domain={record.domain} "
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
        f"==> The running cluster matches the CA and servers in this directory, and the gossip key and tokens in {RECORD_FILE}.",
        "",
    ]


# --- Tokens ---------------------------------------------------------------------------------------------------------


def _list_tokens(record: _Record) -> list[HostToken]:
    """Return the tokens that must be created over the API: those of named client agents, and those for replication.

    A datacenter that has become the primary one needs no replication token.
    """
    tokens = (read_token(directory, datacenter) for directory, datacenter in _find_datacenters(record).items())
    return list(dict.fromkeys(token for token in tokens if token and (token.node or token.datacenter != record.get_primary())))


def _send_tokens(tokens: Sequence[HostToken], record: _Record) -> list[HostToken]:
    primary = record.get_primary()
    datacenters = _find_datacenters(record)
    servers = [host for host in list_hosts("server") if datacenters[host] == primary]
    return create_missing(tokens, servers, _OPERATOR + record.get_suffix(primary), record.tokens["management"])


def _create_new_tokens(tokens: Sequence[HostToken], record: _Record | None) -> tuple[bool, list[str]]:
    """Create missing tokens in the running cluster.

    Return whether all exist now, and the lines to print. `record` is None if the cluster is new.
    """
    if not tokens:
        return True, []
    names = [f"      {token.description}" for token in tokens]
    command = f"{program_name()} init -create-tokens"
    reason = "the servers are not running yet"
    if record is not None:
        try:
            _send_tokens(tokens, record)
            return True, ["==> These tokens were created:", "", *names, ""]
        except StatusError as error:
            raise CommandError(
                f"The files were written, but some tokens were not created: {error}. Fix that, and run: {command}"
            ) from None
        except RequestError as error:
            reason = f"no server in {record.get_primary()} responded ({error})"
    steps = ["    The agents need them. Once the servers are running, create them:", "", f"      {command}", ""]
    return False, [f"==> These tokens do NOT exist yet, because {reason}:", "", *names, "", *steps]


def _require_record(args: Arguments, record: _Record | None, flag: str, *allowed: str) -> _Record:
    """Return the record of the earlier runs, for a `flag` that applies to the whole directory.

    Raise `UsageError` if hosts or other options are given too, and `CommandError` if there is no record.
    """
    if args.positional or set(args.explicit) - {flag, "format", *allowed}:
        scope = "takes one machine" if flag == "retire" else "applies to all generated directories"
        raise UsageError(f"-{flag} {scope}. Leave out the hosts and the other options")
    if record is None:
        raise CommandError(f"{RECORD_FILE} is missing. Run the command in the directory where you ran `{program_name()} init`.")
    return record


def _replace_tokens(args: Arguments, record: _Record) -> None:
    primary = record.get_primary()
    datacenters = _find_datacenters(record)
    servers = [host for host in list_hosts("server") if datacenters[host] == primary]
    if not servers:
        raise CommandError(f"There is no server directory for {primary}. Run `{program_name()} init` with the servers.")
    client = create_operator_client(_OPERATOR + record.get_suffix(primary), servers, record.tokens["management"])
    own = {directory: read_token(directory, datacenter) for directory, datacenter in datacenters.items()}
    with error_context("Error replacing the tokens, no files were changed"):
        files, accessors = replace_tokens(client, args.texts("replace-token"), record.tokens, own)
    lines = ["==> These files have new tokens. Copy them to their machines, and reload the agents:", ""]
    lines += [f"      {path}" for path in files if path.parent.name]
    if accessors:
        lines += ["", "==> The old tokens still work. When all machines have their files, delete them:", ""]
        lines += [f"      . {_OPERATOR + record.get_suffix(primary)}/env.sh"]
        lines += [f"      {program_name()} acl token delete -id={accessor}" for accessor in accessors]
    print_result(args, "\n".join(lines), {"Replaced": list(map(str, files)), "OldAccessors": accessors})


def _retire(args: Arguments, record: _Record) -> None:
    if len(args.texts("retire")) > 1:
        raise UsageError("-retire takes one machine. Run the command once for each")
    name = args.texts("retire")[0].rstrip("/")
    datacenters = _find_datacenters(record)
    chosen = args.text("dc") if "dc" in args.explicit else ""
    directories = [directory for directory, datacenter in datacenters.items() if chosen in ("", datacenter)]
    if name not in directories:
        owners = [
            directory for directory in directories if read_setting(Path(directory, "secrets.hcl"), "node_name") == name.lower()
        ]
        if len(owners) > 1 and name:
            raise CommandError(f"Several datacenters have a node {name}. Add -dc.")
        name = owners[0] if owners and name else name
    if not name or name in {SHARED_CLIENT + record.get_suffix(each) for each in datacenters.values()}:
        raise CommandError("-retire needs the directory of one machine, or the node name of a machine that shares a directory")
    datacenter = datacenters[name] if name in directories else chosen or record.get_primary()
    servers = [host for host in list_hosts("server") if datacenters[host] == datacenter]
    target = Datacenter(datacenter, _OPERATOR + record.get_suffix(datacenter), servers, record.tokens["management"])
    retirement = Retirement(name, target, has_directory=name in directories)
    with error_context("The retirement is incomplete. Fix this error and run the command again"):
        retirement.run()
    result = {"Removed": retirement.removed, "SavedFolder": retirement.saved_directory, "Policy": retirement.policy}
    print_result(args, retirement.describe(), result)


def _create_all_tokens(args: Arguments, record: _Record) -> None:
    with error_context("Error creating the tokens"):
        names = [token.description for token in _send_tokens(_list_tokens(record), record)]
    print_result(args, "\n".join(f"==> Created: {name}" for name in names) or "==> All tokens exist.", {"CreatedTokens": names})


# --- Arguments ------------------------------------------------------------------------------------------------------


def _find_datacenters(record: _Record | None) -> dict[str, str]:
    """Return the datacenter of each directory with the files of an agent."""
    files = {host: Path(host, f"{role}.hcl") for role in ("server", "client") for host in list_hosts(role)}
    return {host: read_setting(file, "datacenter") or record.datacenter for host, file in files.items()} if record else {}


def _parse_arguments(args: Arguments, former: _Record | None, datacenters: Mapping[str, str]) -> tuple[Cluster, dict[str, str]]:
    """Return the cluster, and the directories of its client agents with their node names, including those of earlier runs."""
    named = [(_parse_host(host), node) for node, _, host in (text.rpartition("=") for text in args.texts("client"))]
    servers = tuple(map(_parse_host, args.positional))
    clients = [host for host, _ in named]
    datacenter = args.text("dc")
    check_names(servers, clients, datacenter)
    wan_servers = tuple(host for host in list_hosts("server") if datacenters.get(host, datacenter) != datacenter)
    if len({":" in host for host in (*servers, *clients, *wan_servers) if is_ip(host)}) > 1:
        raise CommandError("The hosts have IPv4 and IPv6 addresses, which cannot reach each other. Use one kind for all hosts.")
    if not _DNS_NAME.fullmatch(args.text("domain")):
        raise CommandError(f"-domain={args.text('domain')} is not a lowercase DNS name")
    directories = {flag: args.text(flag).rstrip("/") for flag in ("config-dir", "backup-dir")}
    if former:
        recorded = dict(zip(directories, former.get_directories(datacenter), strict=True))
        directories |= {flag: directory for flag, directory in recorded.items() if flag not in args.explicit}
    for flag, directory in directories.items():
        if not _DIRECTORY.fullmatch(directory):
            raise CommandError(f"-{flag}={directory} is not an absolute path of letters, digits and the characters ._-@:+")
    primary = _choose_primary(args, former, datacenters)
    suffix = former.get_suffix(datacenter) if former else ""
    for host in (*servers, *clients):
        if former and datacenters.get(host, datacenter) != datacenter:
            raise CommandError(f"{host} has files here, and needs the options -dc={datacenters[host]} -domain={former.domain}")
    known = [host for host in list_hosts("client") if host not in servers and datacenters.get(host) == datacenter]
    config_dir = directories["config-dir"]
    backup_dir = directories["backup-dir"]
    prefixes = _choose_history_prefixes(args, former)
    cluster = Cluster(servers, datacenter, args.text("domain"), config_dir, backup_dir, primary, wan_servers, suffix, prefixes)
    shared = SHARED_CLIENT + suffix
    nodes = _name_nodes(dict(named) | {host: "" for host in known if host not in (*clients, shared)}, servers)
    return cluster, nodes | {shared: ""}


def _choose_history_prefixes(args: Arguments, former: _Record | None) -> tuple[str, ...]:
    """Return the values of `-history-prefix`, or the previous run's if the flag is not given."""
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
    primary = former.get_primary()
    servers = {datacenters[host] for host in list_hosts("server")}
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
        raise CommandError(
            f"The servers of {primary} would remain primary too. Stop them permanently, and delete their directories."
        )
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
    """Return the usual spelling of an IP address or DNS name, so that each host has one directory."""
    if is_ip(text):
        address = parse_ip(text)
        if address.is_unspecified or address.is_multicast or "%" in text:
            raise CommandError(f"{text!r} is not a host address that other machines can reach")
        return str(address)
    name = text.lower()
    if not text.isascii() or not _DNS_NAME.fullmatch(name):
        raise CommandError(f"{text!r} is neither an IP address nor a DNS name. Specify the host without a port or brackets.")
    if name in (SHARED_CLIENT, _OPERATOR, _PROMETHEUS, RECORD_FILE, CHECKSUM_FILE) or name.endswith(".pem"):
        raise CommandError(f"{name} is reserved for other generated files. Use the host's address or full name.")
    return name


def _check_directory(cluster: Cluster, clients: Sequence[str]) -> None:
    """Raise `CommandError` if the hosts of this run conflict with the files in the current directory.

    For example, a server of an earlier run is not named again. An even number of servers for a new datacenter is rejected too.
    """
    known = [host for host in list_hosts("server") if host not in cluster.wan_servers]
    count = len(cluster.servers)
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
        raise CommandError(f"{count} servers tolerate no more failures than {count - 1}. Use an odd number, usually 3 or 5.")
    if missing := [host for host in known if host not in cluster.servers]:
        # A new server that does not know the others would form a cluster of its own.
        new = " ".join(host for host in cluster.servers if host not in known)
        raise CommandError(
            f"The cluster in this directory has more servers: {' '.join(missing)}. List them too, or delete their directories."
            + (f" It does not have {new} yet, so check that for a typo first." if new else "")
        )
    if former := [host for host in list_hosts("client") if host in cluster.servers]:
        raise CommandError(f"{former[0]} has the files of a client agent. To make it a server, delete its directory.")


# --- Files ----------------------------------------------------------------------------------------------------------


def _open_cluster(cluster: Cluster, former: _Record | None) -> tuple[_Record, Ca, Files]:
    """Return the cluster's secrets, its CA, and the files that must be written to store a new CA.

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
    ca, files = open_ca(cluster.domain, may_create=former is None)
    return record, ca, files


def _list_roles(cluster: Cluster, clients: Mapping[str, str]) -> dict[str, str]:
    return dict.fromkeys(cluster.servers, "server") | dict.fromkeys(clients, "client")


def _create_initial_files(cluster: Cluster, clients: Mapping[str, str], ca: Ca, days: int) -> tuple[Files, list[str]]:
    """Return the files that are written only if they are missing: the certificates and the operator's files.

    If agents do not trust `ca`, the operator issues the certificates. The second result then has a step for each missing one.
    """
    files = {Path(_PROMETHEUS + cluster.suffix, "prometheus.yml"): format_prometheus(cluster).encode()}
    roles = _list_roles(cluster, clients)
    files |= {Path(host, SITE_FILE): format_site(role).encode() for host, role in roles.items()}
    operator = _OPERATOR + cluster.suffix
    files[Path(operator, _ATTRIBUTES_FILE)] = b"# A shell cannot run scripts with CRLF line ends.\n*.sh text eol=lf\n"
    foreign = ca.find_distrust()
    steps = []
    for directory, role in (roles | dict.fromkeys((operator, _PROMETHEUS + cluster.suffix), "cli")).items():
        if not foreign:
            files |= create_tls_files(cluster, ca, directory, role, days, for_browser=directory == operator)
            continue
        trusted, path = foreign
        files[Path(directory, "tls/ca.pem")] = trusted
        if not Path(directory, "tls/agent.pem").exists():
            steps.append(
                f"{directory}/tls/agent.pem is MISSING, because agents that trust {path} would reject a certificate from "
                f"{ca.name}. Before you copy the directory, save a certificate from their CA there, and its key as "
                f"agent-key.pem. It needs the usages {'serverAuth and ' * (role == 'server')}clientAuth, "
                f"and the names {', '.join(list_certificate_names(cluster, directory, role))}."
            )
    return files, steps


def _format_settings(cluster: Cluster, clients: Mapping[str, str], record: _Record) -> Files:
    """Return the files that belong to this command. The tokens of single hosts are those in their current files."""
    known_secrets = (read_setting(Path(host, "secrets.hcl"), "replication") for host in cluster.servers)
    replication = next(filter(None, known_secrets), runtime.create_uuid())
    files: Files = {}
    for host, role in _list_roles(cluster, clients).items():
        files |= _format_secret_file(host, role, clients.get(host, ""), record, replication if cluster.primary else "")
        files |= _format_agent_file(cluster, host, role)
        files |= {Path(host, "resolver", name): text.encode() for name, text in format_resolver_files(cluster).items()}
    files[Path(_OPERATOR + cluster.suffix, "env.sh")] = _format_environment(cluster).encode()
    files[Path(_OPERATOR + cluster.suffix, "copy.sh")] = COPY_SCRIPT.encode()
    for name, data in read_monitoring_files().items():
        notice = f"{NOTICE} Your rules belong in site-alerts.yml.\n" if name.endswith(".yml") else ""
        files[Path(_PROMETHEUS + cluster.suffix, name)] = notice.encode() + data
    return files | _format_token_files(record, cluster.suffix)


def _format_secret_file(host: str, role: str, node: str, record: _Record, replication: str = "") -> Files:
    path = Path(host, "secrets.hcl")
    own_keys = ("agent_recovery", "agent") if node else ("agent_recovery",)
    own_tokens = {key: read_setting(path, key) or runtime.create_uuid() for key in own_keys}
    if role == "server" and (secret := read_setting(path, "replication") or replication):
        own_tokens["replication"] = secret
    return {path: format_secrets(role, record.gossip_key, record.tokens, own_tokens, node).encode()}


def _format_agent_file(cluster: Cluster, host: str, role: str) -> Files:
    address = host if is_ip(host) else ""
    name = "" if address or host == SHARED_CLIENT + cluster.suffix else host
    return {Path(host, f"{role}.hcl"): format_configuration(cluster, role, address=address, name=name).encode()}


def _format_token_files(record: _Record, suffix: str) -> Files:
    return {
        Path(_OPERATOR + suffix, "management.token"): f"{record.tokens['management']}\n".encode(),
        Path(_PROMETHEUS + suffix, "discovery.token"): f"{record.tokens['metrics']}\n".encode(),
    }


def _format_environment(cluster: Cluster) -> str:
    addresses = [format_https_address(host) for host in cluster.servers]
    urls = " ".join(f"https://{address}" for address in addresses)
    operator = _OPERATOR + cluster.suffix
    return _ENVIRONMENT.format(notice=NOTICE, address=addresses[0], variable=SERVERS_VARIABLE, urls=urls, operator=operator)


def _read_existing(paths: Iterable[Path]) -> Files:
    return {path: read_file(str(path), "Error comparing") for path in paths if os.path.lexists(path)}


def _write_files(
    args: Arguments, cluster: Cluster, clients: Mapping[str, str], initial: Files, record: _Record, former: _Record | None
) -> _Changes:
    """Create the missing files, and with `-overwrite` replace the settings that differ. Raises `CommandError`."""
    settings = _format_settings(cluster, clients, record)
    overwrites = args.flag("overwrite")
    found = _read_existing(settings)
    secrets = _reproduce_secrets(former) if former else {}
    edits = find_edits(found, settings, [secrets, *_reproduce_settings(cluster, clients, former)]) if former else {}
    checksums = read_checksums()
    unverifiable = _list_unverifiable(cluster, found, checksums)
    certain_edits = {path: changes for path, changes in edits.items() if path not in unverifiable}
    if overwrites and certain_edits and not args.flag("discard-edits"):
        raise CommandError(describe_edits(certain_edits))
    # Files without a checksum get one while the values that they were written from are still known.
    others = _read_existing(path for path in secrets if path not in settings)
    unedited = {path: data for path, data in found.items() if path not in edits}
    for path, data in others.items():
        if str(path) not in checksums and list_settings(data) == list_settings(secrets[path]):
            unedited[path] = data

    stored, is_outdated = _choose_record(record, former, cluster.datacenter, overwrites=overwrites)
    prometheus, steps = _update_prometheus(cluster)
    new = {path: data for path, data in (stored | initial | settings).items() if not os.path.lexists(path)}
    # Prometheus comes first, because its former servers are known only until env.sh is replaced.
    different = prometheus | {path: settings[path] for path, data in found.items() if data != settings[path]}
    replaced = different if overwrites else {}
    # This comes first, because a run that fails later leaves its secrets in the directory.
    ignore_secrets()
    write_new_files(new)
    if overwrites and edits:
        steps.append(f"The edited files were saved: {' '.join(map(str, save_copies(edits)))}")
        if possible_edits := {path: changes for path, changes in edits.items() if path in unverifiable}:
            steps.append(describe_possible_edits(possible_edits))
    record_checksums(unedited | {path: data for path, data in new.items() if path in settings}, replaced)
    for path, data in ((stored if former else {}) | replaced).items():
        replace_file(path, data)
    record_checksums({path: data for path, data in replaced.items() if path in settings})
    kept = [Path(RECORD_FILE)] * is_outdated + [path for path in different if path not in replaced]
    roles = _list_roles(cluster, clients)
    lost = _find_lost_files(cluster, roles, new, checksums)
    steps += [
        f"{path} was missing, and was recreated without your settings. Fetch it from the machine before you copy."
        for path in lost
    ]
    steps += _describe_missing_settings(roles, {path: data for path, data in new.items() if path not in lost})
    return _Changes(list(new), list(replaced), kept, steps)


def _choose_record(record: _Record, former: _Record | None, datacenter: str, *, overwrites: bool) -> tuple[Files, bool]:
    """Return `cluster.json` if it must be written, and whether it keeps outdated secrets.

    The options of a run are always stored, because a later run would otherwise undo them in the directories that this one adds.
    """
    stored = record
    if former and not overwrites and datacenter in _find_datacenters(former).values():
        stored = msgspec.structs.replace(record, gossip_key=former.gossip_key, tokens=former.tokens)
    files = {} if stored == former else {Path(RECORD_FILE): msgspec.json.format(msgspec.json.encode(stored)) + b"\n"}
    return files, stored != record


def _update_prometheus(cluster: Cluster) -> tuple[Files, list[str]]:
    """Return the operator's `prometheus.yml` if its servers must change, and what the operator must change by hand."""
    path = Path(_PROMETHEUS + cluster.suffix, "prometheus.yml")
    if not path.exists():
        return {}, []
    text = read_file(str(path), "Error comparing").decode(errors="surrogateescape")
    old, new = (list(map(format_https_address, hosts)) for hosts in (_read_former_servers(cluster.suffix), cluster.servers))
    updated = text if set(old) == set(new) else replace_servers(text, old, new)
    steps = describe_remaining_steps(updated, old, new)
    files = {path: updated.encode(errors="surrogateescape")} if updated != text else {}
    return files, [f"Change the servers in {path} manually: {', '.join(steps)}."] if steps else []


def _find_lost_files(cluster: Cluster, roles: Mapping[str, str], new: Files, checksums: Mapping[str, str]) -> list[Path]:
    """Return the operator's files in `new` that an earlier run has already created. A copy would undo their settings.

    `checksums` are those from before this run.
    """
    paths = [Path(host, SITE_FILE) for host, role in roles.items() if str(Path(host, f"{role}.hcl")) in checksums]
    prometheus = Path(_PROMETHEUS + cluster.suffix)
    if prometheus / "discovery.token" not in new or str(prometheus / "discovery.token") in checksums:
        paths.append(prometheus / "prometheus.yml")
    return [path for path in paths if path in new]


def _describe_missing_settings(roles: Mapping[str, str], new: Files) -> list[str]:
    """Return a note for each new directory if an older one of the same role has settings of the operator."""
    files = {Path(host, SITE_FILE): role for host, role in roles.items()}
    models = {files[path]: path for path, data in _read_existing(files).items() if list_settings(data)}
    return [
        f"{path} has no settings yet. Copy any that this machine needs from {models[role]}."
        for path, role in files.items()
        if path in new and role in models
    ]


# --- Output of earlier runs -----------------------------------------------------------------------------------------


def _list_unverifiable(cluster: Cluster, found: Files, checksums: Mapping[str, str]) -> list[Path]:
    """Return the files in `found` that predate checksums and `site.sh`, and so look edited whether they are or not.

    The files with secrets are not among them, because their layout has never changed.
    """
    script = Path(_OPERATOR + cluster.suffix, "env.sh")
    if script not in found or b"site.sh" in found[script] or str(script) in checksums:
        return []
    return [path for path in found if str(path) not in checksums and path.name != "secrets.hcl" and path.suffix != ".token"]


def _read_former_servers(suffix: str) -> tuple[str, ...]:
    """Return the servers of the run that last wrote `env.sh` in a datacenter's directory for the operator."""
    urls = read_setting(Path(_OPERATOR + suffix, "env.sh"), f"export {SERVERS_VARIABLE}")
    if not urls:
        # Before release 0.4.0, that file named only the first server.
        return _read_hosts(Path(SHARED_CLIENT + suffix, "client.hcl"), "retry_join")
    return tuple(get_host(url.removeprefix("https://")) for url in urls.split())


def _read_hosts(path: Path, key: str) -> tuple[str, ...]:
    """Return the hosts in the line `key = [...]` of a generated file, or nothing if there is no such line."""
    found = re.search(rf"(?m)^{key} = (\[.*\])$".encode(), _read_existing([path]).get(path, b""))
    try:
        return msgspec.json.decode(found[1], type=tuple[str, ...]) if found else ()
    except msgspec.DecodeError, UnicodeDecodeError:
        return ()


def _reproduce_secrets(former: _Record) -> Files:
    """Return the files with secrets of all datacenters as they follow from `former`."""
    files: Files = {}
    for role in ("server", "client"):
        for host in list_hosts(role):
            is_named = role == "client" and host.partition("_")[0] != SHARED_CLIENT
            node = read_setting(Path(host, "secrets.hcl"), "node_name") if is_named else ""
            files |= _format_secret_file(host, role, node, former)
    for datacenter in set(_find_datacenters(former).values()):
        files |= _format_token_files(former, former.get_suffix(datacenter))
    return files


def _reproduce_settings(cluster: Cluster, clients: Mapping[str, str], former: _Record) -> list[Files]:
    """Return the settings that earlier runs can have written, for each possible primary datacenter.

    A run without `-overwrite` leaves older lists of servers in place, so each file may have its own. A list counts as generated
    if it has only known servers, and includes every server that has belonged to the datacenter all along.
    """
    before = _read_former_servers(cluster.suffix) or cluster.servers
    suffixes = [path.name.removeprefix(_OPERATOR) for path in Path().glob(f"{_OPERATOR}*")]
    remote = {*cluster.wan_servers, *(host for one in suffixes if one != cluster.suffix for host in _read_former_servers(one))}
    config_dir, backup_dir = former.get_directories(cluster.datacenter)
    prefixes = former.history_prefixes.get(cluster.datacenter, ())
    base = cluster._replace(servers=before, config_dir=config_dir, backup_dir=backup_dir, history_prefixes=prefixes)
    primaries = {"" if name == cluster.datacenter else name for name in (former.datacenter, former.get_primary())}
    versions: dict[str, Files] = {primary: {} for primary in sorted(primaries)}
    for host, role in _list_roles(cluster, clients).items():
        servers, wan_servers = (_read_hosts(Path(host, f"{role}.hcl"), key) for key in ("retry_join", "retry_join_wan"))
        is_generated = set(before) & set(cluster.servers) <= set(servers) <= {*before, *cluster.servers}
        own = base._replace(servers=servers) if servers and is_generated else base
        own = own._replace(wan_servers=tuple(host for host in wan_servers if host in remote))
        for primary, files in versions.items():
            files |= _format_agent_file(own._replace(primary=primary), host, role)
    return [*versions.values(), {Path(_OPERATOR + cluster.suffix, "env.sh"): _format_environment(base).encode()}]


# --- Record and report ----------------------------------------------------------------------------------------------


def _read_record() -> _Record:
    try:
        record = msgspec.json.decode(read_text(RECORD_FILE, "Error reading the secrets"), type=_Record)
    except msgspec.DecodeError as error:
        raise CommandError(f"{RECORD_FILE} is corrupt: {error}. Restore it from your copy.") from None
    if missing := [name for name in _TOKENS if not record.tokens.get(name)]:
        raise CommandError(f"{RECORD_FILE} is corrupt: the token {missing[0]} is missing. Restore it from your copy.")
    return record


def _describe(cluster: Cluster, changes: _Changes, report: Sequence[str]) -> str:
    changed = list(dict.fromkeys(path.parts[0] for path in (*changes.created, *changes.replaced) if path.parent.name))
    targets = {
        SHARED_CLIENT + cluster.suffix: f"every other machine with a client agent, {cluster.config_dir}",
        _OPERATOR + cluster.suffix: "your workstation only",
        _PROMETHEUS + cluster.suffix: "your Prometheus host, /etc/prometheus (or add the jobs and rules to your config)",
    }
    lines = ["==> Copy the contents of each directory:" if changed else "==> No files were written.", ""]
    if changed:
        width = max(map(len, changed)) + 1
        lines += [f"      {f'{one}/':<{width}}  ->  {targets.get(one, f'{one}, {cluster.config_dir}')}" for one in changed] + [""]
        script = f"sh {_OPERATOR}{cluster.suffix}/copy.sh SOURCE root@HOST DESTINATION"
        lines += [f"    To preserve edits made on the host, copy with:  {script}", ""]
    if changes.kept:
        lines += ["==> These files differ from what the command would write. To replace them, add -overwrite:", ""]
        lines += [f"      {path}" for path in changes.kept] + [""]
    is_writable = Path(cluster.backup_dir).is_relative_to(Path(_DEFAULTS.backup_dir).parent)
    # The steps would hide the report. But they have the line for the unit, which a changed -backup-dir may need.
    if is_writable and all(path.name in (SITE_FILE, "copy.sh", _ATTRIBUTES_FILE) for path in changes.created):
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
    "Generates certificates, tokens and configuration for a cluster",
    _init,
    (
        FORMAT,
        Flag("client", FlagType.LIST, "Client agent with its own certificate and tokens, as HOST or NODE=HOST. May be repeated."),
        Flag("dc", help="Datacenter the agents run in. A new one becomes a secondary datacenter.", default=_DEFAULTS.datacenter),
        Flag("domain", help="DNS domain that the agents use.", default=_DEFAULTS.domain),
        Flag("days", FlagType.INT, "Number of days that new certificates are valid.", default=365),
        Flag("config-dir", help="Directory where you will install the files on each host.", default=_DEFAULTS.config_dir),
        Flag("backup-dir", help="Directory on the servers for scheduled backups.", default=_DEFAULTS.backup_dir),
        Flag("history-prefix", FlagType.LIST, 'Key prefix to record values under, for use with "kv rollback". May be repeated.'),
        Flag("overwrite", FlagType.BOOL, "Update previously generated files. Fails if you have edited any of them."),
        Flag("discard-edits", FlagType.BOOL, "With -overwrite, also replace files that you have edited, after backing them up."),
        Flag("promote", FlagType.BOOL, "Promote this datacenter to replace a lost primary. Requires -overwrite."),
        Flag("create-tokens", FlagType.BOOL, "Only create the generated tokens that are missing from the cluster."),
        Flag(
            "replace-token",
            FlagType.LIST,
            "Token to replace in the running cluster and in all files: management, agent, dns, metrics, or an agent's "
            "directory to replace that agent's tokens. May be repeated.",
        ),
        Flag(
            "retire",
            FlagType.LIST,
            "Machine to decommission, given as its directory or node name. Removes its tokens, membership, node and directory.",
        ),
    ),
    "Each HOST is the IP address or DNS name of a server. The command creates one subdirectory per server, plus one each for "
    "client agents, the operator and Prometheus. Run it again with more hosts to add them, or with a different -dc to add a "
    "datacenter. Tokens for the new directories are then created on a server in the primary datacenter. Each later run "
    "compares the directory with the running cluster, adopts its gossip key, and reports any other differences. Put your own "
    "settings in site.hcl and prometheus.yml, where later runs preserve them.",
    examples=("10.0.0.1 10.0.0.2 10.0.0.3",),
)
