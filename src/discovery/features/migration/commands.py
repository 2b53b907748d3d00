"""`migrate`: moves a running cluster of another program to new servers."""

import shlex
import tempfile
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.commands import agent
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.config.load import INHERITED_DEFAULTS, load
from discovery.config.tree import ConfigError
from discovery.daemon.preflight import check_configuration, check_data_dir, find_unusable_paths
from discovery.model.limits import MAX_PORT
from discovery.model.redaction import Redactor

from .snapshot.conversion import Conversion
from .takeover.agents import require_working_agents
from .takeover.consul import ConsulAgent
from .takeover.new_server import NewServer
from .takeover.plan import Plan, create_plan
from .takeover.polling import TIMEOUT_SECONDS
from .takeover.report import print_detail, print_step
from .takeover.server_process import RUN_SERVER
from .takeover.settings import inherit_settings
from .takeover.steps import FAILURES, Choices, Migration
from .takeover.takeover import ConsulCommands
from .takeover.unit import describe_unit_override

_SERVER_FLAGS: Final = {flag.name: flag._replace(group="Options of the New Server") for flag in agent.FLAGS}


def _migrate_consul(args: Arguments) -> None:
    if not 0 < args.number("temporary-port") < MAX_PORT:
        raise UsageError("-temporary-port must be between 1 and 65534")
    try:
        _check_and_run(args)
    except (*FAILURES, ConfigError) as error:
        raise CommandError(f"Error migrating: {error}") from None


def _check_and_run(args: Arguments) -> None:
    print_step(1, "Check the configuration and Consul's data")
    features, sources = args.load_schema().features, agent.create_sources(args)
    loaded = load(features, sources)
    check_configuration(features, loaded)
    if unusable := list(find_unusable_paths(loaded)):
        raise CommandError("\n  - ".join(("create these paths as root, and give them to the user of this command:", *unusable)))
    for warning in loaded.warnings:
        print_detail(f"Warning: {warning}")
    with error_context("cannot read from Consul. Check -http-addr, and with ACLs pass a management token"):
        # -datacenter is an option of the new server here.
        client = create_client(args)._replace(scope={}, timeout_seconds=TIMEOUT_SECONDS)
        plan = create_plan(loaded.options, ConsulAgent(client))
        conversion = plan.consul.read_state(plan.options.data_dir)
    check_data_dir(features, loaded)
    fragments, warnings = inherit_settings(loaded, plan.server.config)
    for warning in warnings:
        print_detail(f"Warning: {warning}")
    if fragments:
        print_detail("\n  ".join(("Taken from the running Consul, whose defaults differ from ours:", *fragments)))
        plan = plan._replace(options=load(features, replace(sources, fragments=(*sources.fragments, *fragments))).options)
    _review(args, plan, conversion)
    arguments = [f"-{name}={text}" for name, text in args.raw_flags if name in _SERVER_FLAGS]
    redact = Redactor(loaded.secrets)
    override = redact(describe_unit_override(arguments, sources.paths))
    if args.flag("dry-run"):
        print_detail(override)
        print_detail("This server is ready for the migration. Nothing was changed.")
        return
    commands = ConsulCommands(args.text("stop-command"), args.text("start-command"))
    choices = Choices(commands, args.number("temporary-port"), args.flag("yes"), args.flag("accept-broken-agents"))
    with tempfile.TemporaryDirectory(prefix="discovery-") as directory:
        has_authority = bool(conversion.sections.get("ca_authority"))
        server = NewServer(plan, arguments, Path(directory) / "http", fragments, copies_authority=has_authority)
        Migration(plan, server, conversion, choices).run()
    _print_result(plan, server, fragments, redact(shlex.join([program_name(), "agent", *arguments])))
    print_detail(override)


def _review(args: Arguments, plan: Plan, conversion: Conversion) -> None:
    """Show what the migration does, and refuse it if it would lose something that the operator has not accepted."""
    names = {server.node for server in plan.servers}
    kind = "take over their addresses" if plan.replaced else "have addresses of their own"
    print_detail(f"Consul's servers: {', '.join(sorted(names))}. The new servers {kind}.\n{conversion.describe()}")
    used_servers = [] if plan.replaced else [node.node for node in conversion.sections["nodes"] if node.node in names]
    if used_servers:
        print_detail(
            f"Services, checks and sessions on {', '.join(used_servers)} END with these agents. Move them to client agents."
        )
    if not args.flag("accept-broken-agents"):
        require_working_agents(plan, conversion)
    if (conversion.losses or used_servers) and not args.flag("accept-losses"):
        raise CommandError("some data cannot be taken over, see above. Remove it from Consul, or pass -accept-losses")
    if sum(server.voter for server in plan.servers) == 1 and not args.flag("writers-stopped"):
        raise CommandError(
            "a single Consul server accepts writes until it stops, also after the final copy. Stop the programs that write keys "
            "or take locks and pass -writers-stopped, or join a second Consul server first"
        )


def _print_result(plan: Plan, server: NewServer, fragments: list[str], command: str) -> None:
    print_detail(
        f"The migration is complete. {plan.options.node_name} runs in the background as process {server.pid}. What remains:\n"
        "- Disable Consul's service on the old servers, so that a reboot does not start it.\n"
        f"- One server at a time: end the process, and let your service manager run: {command}"
    )
    if fragments:
        heading = f"- Configure these lines on servers that you add later. This one has them in {INHERITED_DEFAULTS}:"
        print_detail("\n    ".join((heading, *fragments)))
    if plan.replaced is None:
        print_detail(
            "- Put the new addresses into retry_join of the client agents, and into programs that use a server directly."
        )


MIGRATE: Final = Group(
    "migrate",
    "Moves a running cluster to discovery",
    {
        "consul": Action(
            "migrate consul [options]",
            "Replaces the servers of a running Consul cluster",
            _migrate_consul,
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
                *_SERVER_FLAGS.values(),
            ),
            "Run it once for each new server, with the flags of `agent` and an empty data directory. -http-addr and -token are "
            "those of Consul. The command starts the server, copies all data and tells you each step. Ctrl-C undoes it until the "
            "last Consul server has stopped. Client agents continue to run.",
        )
    },
    examples=("migrate consul -config-dir=/etc/consul.d -data-dir=/var/lib/discovery",),
    internal={"run-server": RUN_SERVER},
)
