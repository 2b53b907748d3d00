"""`migrate`: moves a running cluster of another program to new servers."""

from functools import partial
from importlib import import_module
from typing import Final

from discovery.cli.action import Action, Group
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.config.tree import ConfigError
from discovery.model.limits import MAX_PORT

from .takeover.configuration import SERVER_FLAGS
from .takeover.server_process import RUN_SERVER
from .takeover.steps import FAILURES


def _migrate(package: str, args: Arguments) -> None:
    if not 0 < args.number("temporary-port") < MAX_PORT:
        raise UsageError("-temporary-port must be between 1 and 65534")
    try:
        # Only etcd's part needs the libraries of that extra.
        import_module(f".{package}.command", __package__).migrate(args)
    except (*FAILURES, ConfigError) as error:
        raise CommandError(f"Error migrating: {error}") from None


MIGRATE: Final = Group(
    "migrate",
    "Moves a running cluster to discovery",
    {
        "consul": Action(
            "migrate consul [options]",
            "Replaces the servers of a running Consul cluster",
            partial(_migrate, "consul"),
            (
                *AGENT_FLAGS,
                Flag("dry-run", FlagType.BOOL, "Whether to only check the configuration and show what would be taken over."),
                Flag("yes", FlagType.BOOL, "Whether to skip the confirmation before Consul is stopped."),
                Flag("accept-losses", FlagType.BOOL, "Whether to continue although the listed data cannot be taken over."),
                Flag("accept-broken-agents", FlagType.BOOL, "Whether to continue although the listed agents may stop working."),
                Flag("writers-stopped", FlagType.BOOL, "Whether no program writes to Consul. Required for a single server."),
                Flag(
                    "stop-command",
                    help="Shell command that stops the Consul server {name}, such as `ssh {host} systemctl stop consul`. "
                    "Default: you stop each server when this command tells you to.",
                ),
                Flag("start-command", help="Shell command that starts a Consul server again if the migration is undone."),
                Flag(
                    "temporary-port",
                    FlagType.UINT,
                    "First of two ports between the new servers while Consul occupies theirs. Default: 8310.",
                    default=8310,
                ),
                *SERVER_FLAGS.values(),
            ),
            "Run it once for each new server, with the flags of `agent` and an empty data directory. -http-addr and -token are "
            "those of Consul. The command starts the server, copies all data and tells you each step. Ctrl-C undoes it until the "
            "last Consul server has stopped. Client agents continue to run.",
        )
    },
    examples=("migrate consul -config-dir=/etc/consul.d -data-dir=/var/lib/discovery",),
    internal={"run-server": RUN_SERVER},
)
