"""`migrate` moves a running cluster of another product to new servers, and `snapshot export` writes the data for a return."""

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from discovery.base.errors import RequestFailed
from discovery.base.limits import MAX_PORT
from discovery.cli.action import Action, Group
from discovery.cli.commands.snapshot import open_archive, write_verified
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import escape_unprintable
from discovery.cli.terminal import Progress
from discovery.cli.values import require_arguments
from discovery.config.sources.tree import ConfigError
from discovery.features.etcd import FEATURE as ETCD_FEATURE

from .snapshot.export import Export
from .snapshot.releases import parse_release
from .takeover.configuration import SERVER_FLAGS
from .takeover.server_process import RUN_SERVER
from .takeover.steps import FAILURES


def _migrate(program: str, args: Arguments) -> None:
    if not 0 < args.number("temporary-port") < MAX_PORT:
        raise UsageError("-temporary-port must be between 1 and 65534")
    try:
        # Only etcd's part needs the libraries of that extra.
        if program == "etcd":
            from .from_etcd.command import migrate
        else:
            from .from_consul.command import migrate
        migrate(args)
    except ModuleNotFoundError as error:
        raise CommandError(ETCD_FEATURE.describe_missing_library(error)) from None
    except (*FAILURES, ConfigError) as error:
        raise CommandError(f"Error migrating: {error}") from None


def _export(args: Arguments) -> None:
    require_arguments(2, args.positional, "Missing SNAPSHOT or FILE argument")
    source, target = map(Path, args.positional)
    try:
        release = parse_release(args.text("release"))
    except ValueError as error:
        raise UsageError(f"Invalid -release: {error}") from None
    with open_archive(str(source)) as file:
        if not file.seekable():
            raise CommandError("Error opening snapshot file: cannot read from a pipe. Save the snapshot to a file first.")
        if target.exists() and target.samefile(source):
            raise CommandError(f"Error exporting snapshot: {target} is the snapshot itself. Choose another name.")
        try:
            export = Export(args.load_schema(), file, release)
            print(*map(escape_unprintable, export.describe().split("\n")), sep="\n", flush=True)
            if export.losses and not args.flag("accept-losses"):
                raise CommandError(
                    f'Consul {args.text("release")} cannot hold the data under "NOT taken over", so nothing was written. '
                    "Change these objects and save a new snapshot, or pass -accept-losses to lose this data."
                )
            with Progress("Writing snapshot", "bytes") as progress:
                meta, _ = write_verified(args.load_schema(), target, _count(export.pack(), progress), progress)
        except RequestFailed as error:
            raise CommandError(f"Error exporting snapshot: {error}") from None
    print(f"Exported snapshot with index {meta.index} for Consul {args.text('release')}")


def _count(chunks: Iterable[bytes], progress: Progress) -> Iterator[bytes]:
    for chunk in chunks:
        progress.advance(len(chunk))
        yield chunk


def _list_shared_flags(program: str) -> tuple[Flag, ...]:
    stop_example = f"ssh {{host}} systemctl stop {program.lower()}"
    return (
        Flag("dry-run", FlagType.BOOL, "Only check the configuration and show what would be migrated."),
        Flag("yes", FlagType.BOOL, f"Skip the confirmation prompt before {program} is stopped."),
        Flag(
            "stop-command",
            help=f"Shell command that stops the {program} server {{name}}, such as `{stop_example}`. "
            "Default: you are prompted to stop each server manually.",
        ),
        Flag("start-command", help=f"Shell command that starts a stopped {program} server if the migration is rolled back."),
        Flag(
            "temporary-port",
            FlagType.UINT,
            f"First of the temporary ports that the new servers use to communicate while {program} still holds the usual "
            "ports. Default: 8310.",
            default=8310,
        ),
        *SERVER_FLAGS.values(),
    )


_CONSUL: Final = Action(
    "migrate consul [options]",
    "Replaces the servers in a running Consul cluster",
    partial(_migrate, "consul"),
    (
        *AGENT_FLAGS,
        Flag("accept-losses", FlagType.BOOL, "Continue even though the listed data cannot be migrated."),
        Flag("accept-broken-agents", FlagType.BOOL, "Continue even though the listed agents may stop working."),
        Flag(
            "writers-stopped",
            FlagType.BOOL,
            "Confirm that all clients have stopped writing to Consul. Required for a single server.",
        ),
        *_list_shared_flags("Consul"),
    ),
    "Run it once for each new server, with the `agent` flags and an empty data directory. -http-addr and -token refer to the "
    "Consul cluster. The command starts the server, copies all data and guides you through each step. Until the last Consul "
    "server has stopped, Ctrl-C rolls back the migration. Client agents keep running.",
    examples=("-dry-run -config-dir=/etc/consul.d -data-dir=/var/lib/discovery",),
)
_ETCD: Final = Action(
    "migrate etcd [options] [-- ETCD_FLAGS]",
    "Replaces the members in a running etcd cluster",
    partial(_migrate, "etcd"),
    (
        Flag("manifest", help="Pod manifest to read etcd's flags from, such as /etc/kubernetes/manifests/etcd.yaml."),
        Flag("endpoints", help="Comma-separated etcd client URLs. Default: the new server's client URLs."),
        Flag("cacert", help="CA file for etcd's certificates. Default: trusted-ca-file."),
        Flag("cert", help="File containing a client certificate for etcd. Default: cert-file."),
        Flag("key", help="File containing the private key for -cert."),
        Flag("user", help="etcd user with the root role, as `NAME` or `NAME:PASSWORD`."),
        *_list_shared_flags("etcd"),
    ),
    "Run it once for each member, with that member's flags and ETCD_* variables, with -manifest, or with the `agent` flags. "
    "etcdctl's environment variables also apply. The command starts the server, copies all data and guides you through each "
    "step. If -stop-command contains neither {name} nor {host}, each run stops and starts only its own member. Until the last "
    "member has stopped, Ctrl-C rolls back the migration.",
    own_arguments=0,
    examples=("-dry-run -manifest=/etc/kubernetes/manifests/etcd.yaml",),
)
MIGRATE: Final = Group(
    "migrate",
    "Migrates a running cluster to discovery",
    {"consul": _CONSUL, "etcd": _ETCD},
    examples=(
        "migrate consul -config-dir=/etc/consul.d -data-dir=/var/lib/discovery",
        "migrate etcd -manifest=/etc/kubernetes/manifests/etcd.yaml",
    ),
    internal={"run-server": RUN_SERVER},
)
EXPORT: Final = Action(
    "snapshot export [options] SNAPSHOT FILE",
    "Converts a snapshot so that Consul can restore it",
    _export,
    (
        Flag("format", help="Product that will restore FILE.", default="consul", metavar="consul"),
        Flag("release", help="Consul version that the servers run, such as 1.16.4. Required.", metavar="version"),
        Flag("accept-losses", FlagType.BOOL, "Write FILE even though Consul does not support the listed data."),
    ),
    "SNAPSHOT is a file created by `snapshot save` or a scheduled backup. No agent is needed. FILE contains all tokens and the "
    "CA's private key.",
    examples=("-format=consul -release=1.16.4 backup.snap for-consul.snap",),
)
