"""`migrate consul`: the checks of the first step, and the result."""

import shlex
import tempfile
from collections.abc import Mapping
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.base.redaction import Redactor
from discovery.cli.client import create_client, error_context
from discovery.cli.commands import agent
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, program_name
from discovery.config.load import INHERITED_DEFAULTS, INHERITED_KEYS, LoadedConfig, load
from discovery.daemon.preflight import check_data_dir
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.takeover.configuration import list_server_arguments, load_checked
from discovery.features.migration.takeover.old_servers import ServerControl
from discovery.features.migration.takeover.polling import TIMEOUT_SECONDS
from discovery.features.migration.takeover.report import print_completion, print_detail, print_step
from discovery.features.migration.takeover.steps import Migration
from discovery.features.migration.takeover.unit import describe_unit_override

from .agents import describe_protections, require_working_agents
from .client import ConsulAgent
from .new_server import ConsulReplacement
from .plan import Plan, create_plan
from .source import ConsulSource
from .takeover import Takeover

_GRPC_TLS: Final = "ports.grpc_tls"


class InheritedSettings(NamedTuple):
    """Lines of HCL that the new server needs in addition to its configuration, and the differences that remain."""

    fragments: list[str]
    warnings: list[str]


def inherit_settings(loaded: LoadedConfig, consul_config: Mapping[str, Any]) -> InheritedSettings:
    """Return the values of a Consul server's `DebugConfig` for the keys that `loaded` leaves at a different default.

    Defaults differ between Consul's releases, and the same file must give the same behaviour after a migration.
    """
    result = InheritedSettings([], [])
    for key, name in INHERITED_KEYS.items():
        ours = attrgetter(key)(loaded.options)
        theirs = consul_config.get(name)
        # Zero and all negative numbers disable a port.
        if theirs is None or max(ours, 0) == max(theirs, 0):
            continue
        value = str(theirs).lower()
        if key in loaded.locations:
            result.warnings.append(f"{key} is {str(ours).lower()}{loaded.describe_location(key)}, but {value} in Consul.")
        elif key != _GRPC_TLS or (theirs > 0 and loaded.options.tls.grpc.cert_file):
            section, _, field = key.rpartition(".")
            result.fragments.append(f"{section} {{ {field} = {value} }}" if section else f"{field} = {value}")
        elif ours <= 0:
            result.warnings.append(
                f"Consul serves gRPC with TLS on port {value}, which stays closed without tls.grpc.cert_file. "
                "Client agents do not use it, but consul-dataplane and consul-k8s do."
            )
    return result


def migrate(args: Arguments) -> None:
    """Run all steps. Raises `ConfigError` and the errors in `steps.FAILURES`."""
    print_step(1, "Check the configuration and Consul's data")
    features = args.load_schema().features
    sources, loaded = load_checked(features, agent.create_sources(args))
    with error_context("cannot read from Consul. Check -http-addr, and with ACLs pass a management token"):
        # -datacenter is an option of the new server here.
        client = create_client(args)._replace(scope={}, timeout_seconds=TIMEOUT_SECONDS)
        plan = create_plan(loaded.options, ConsulAgent(client))
        conversion = plan.consul.read_state(plan.options)
    check_data_dir(features, loaded)
    fragments, warnings = inherit_settings(loaded, plan.server.config)
    for warning in warnings:
        print_detail(f"Warning: {warning}")
    if fragments:
        print_detail("\n  ".join(("Taken from the running Consul, whose defaults differ from ours:", *fragments)))
        plan = plan._replace(options=load(features, replace(sources, fragments=(*sources.fragments, *fragments))).options)
    _review(args, plan, conversion)
    arguments = list_server_arguments(args)
    redact = Redactor(loaded.secrets)
    override = redact(describe_unit_override(arguments, sources.paths))
    if args.flag("dry-run"):
        print_detail(override)
        print_detail("This server is ready for the migration. Nothing was changed.")
        return
    with tempfile.TemporaryDirectory(prefix="discovery-") as directory:
        has_ca = bool(conversion.sections.get("ca_authority"))
        socket_path = Path(directory) / "http"
        port = args.number("temporary-port")
        server = ConsulReplacement(plan, arguments, socket_path, port, fragments, copies_ca=has_ca)
        control = ServerControl(ConsulSource.program, args.text("stop-command"), args.text("start-command"), server)
        takeover = Takeover(plan, server, control, conversion)
        source = ConsulSource(plan, server, takeover, accepts_broken_agents=args.flag("accept-broken-agents"))
        Migration(source, server, is_confirmed=args.flag("yes")).run()
    _print_result(plan, server, fragments, redact(shlex.join([program_name(), "agent", *arguments])))
    print_detail(override)


def _review(args: Arguments, plan: Plan, conversion: Conversion) -> None:
    """Show what the migration does, and reject it if it would lose something that the operator has not accepted."""
    names = {server.node for server in plan.servers}
    kind = "take over their addresses" if plan.replaced else "have addresses of their own"
    print_detail(f"Consul's servers: {', '.join(sorted(names))}. The new servers {kind}.\n{conversion.describe()}")
    if plan.options.primary_datacenter != plan.options.datacenter:
        primary = plan.options.primary_datacenter
        print_detail(f"The new servers copy intentions and entries from {primary}, which may run Consul or discovery.")
    used_servers = [] if plan.replaced else [node.node for node in conversion.sections["nodes"] if node.node in names]
    if used_servers:
        print_detail(
            f"Services, checks and sessions on {', '.join(used_servers)} END with these agents. Move them to client agents."
        )
    for line in describe_protections(conversion):
        print_detail(line)
    if not args.flag("accept-broken-agents"):
        require_working_agents(plan, conversion)
    if (conversion.losses or used_servers) and not args.flag("accept-losses"):
        raise CommandError("some data cannot be migrated, see above. Remove it from Consul, or pass -accept-losses")
    if sum(server.voter for server in plan.servers) == 1 and not args.flag("writers-stopped"):
        raise CommandError(
            "a single Consul server accepts writes until it stops, even after the final copy. "
            "Stop the applications that write keys "
            "or take locks and pass -writers-stopped, or join a second Consul server first"
        )


def _print_result(plan: Plan, server: ConsulReplacement, fragments: list[str], command: str) -> None:
    print_completion(ConsulSource.program, server.name, server.pid, command)
    if fragments:
        heading = f"- Configure these lines on servers that you add later. This one has them in {INHERITED_DEFAULTS}:"
        print_detail("\n    ".join((heading, *fragments)))
    if plan.replaced is None:
        print_detail(
            "- Put the new addresses into retry_join of the client agents, and into applications that use a server directly."
        )
