"""`services`: services of the agent."""

import sys
from pathlib import Path
from typing import Any, Final

from discovery.cli.action import Action, Group, LazyCommand
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import ARGUMENTS, Arguments, Flag, FlagType
from discovery.cli.other_node import create_node_client
from discovery.cli.output import FORMAT, is_json, print_json

from .services_drain import DRAIN


def _register(args: Arguments) -> None:
    if not args.positional and not args.text("name"):
        raise CommandError("Service registration requires at least one argument or flags.")
    if args.positional and args.text("name"):
        raise CommandError("Service registration requires arguments or -id, not both.")
    if args.text("datacenter"):
        _warn("-datacenter has no effect: the service is registered in the datacenter of the agent.")
    services = _read_files(args.positional, is_registration=True) if args.positional else [_create_from_flags(args)]
    client = create_client(args)
    done = []
    for service in services:
        name = service.get("Name", "")
        with error_context(f'Error registering service "{name}"'):
            client.put("/v1/agent/service/register", service)
        done.append({"ID": service.get("ID") or name, "Service": name})
        if not is_json(args):
            print(f"Registered service: {name}")
    if is_json(args):
        print_json(done)


def _deregister(args: Arguments) -> None:
    if not args.positional and not args.text("id"):
        raise CommandError("Service deregistration requires at least one argument or -id.")
    if args.positional and args.text("id"):
        raise CommandError("Service deregistration requires arguments or -id, not both.")
    services = _read_files(args.positional, is_registration=False) if args.positional else [{"ID": args.text("id")}]
    client = create_node_client(args)
    done = []
    for service in services:
        service_id = service.get("ID") or service.get("Name", "")
        with error_context(f'Error deregistering service "{service_id}"'):
            if node := args.text("node"):
                client.put("/v1/catalog/deregister-everywhere", {"Node": node, "ServiceID": service_id})
            else:
                client.put(f"/v1/agent/service/deregister/{service_id}")
        done.append({"ID": service_id})
        if not is_json(args):
            print(f"Deregistered service: {service_id}")
    if is_json(args):
        print_json(done)


# --- Definitions ----------------------------------------------------------------------------------------------------


def _warn(text: str) -> None:
    print(f"Warning: {text}", file=sys.stderr)


def _read_files(names: tuple[str, ...], *, is_registration: bool) -> list[dict[str, Any]]:
    """Return the service definitions of all files. An error in any file ends the command before the first request."""
    # Loading the configuration package would double the time of a registration by flags.
    from discovery.config.service_files import read_services
    from discovery.config.sources.tree import ConfigError

    try:
        paths = [*map(Path, names)]
        return read_services(paths, _warn) if is_registration else read_services(paths, with_checks=False)
    except ConfigError as error:
        raise CommandError(f"Error: {error}") from None


def _create_from_flags(args: Arguments) -> dict[str, Any]:
    fields = {
        "Kind": args.text("kind"),
        "ID": args.text("id"),
        "Name": args.text("name"),
        "Tags": list(args.texts("tag")),
        "Port": args.number("port"),
        "Address": args.text("address"),
        "SocketPath": args.text("socket"),
        "TaggedAddresses": {tag: _parse_tagged_address(address) for tag, address in args.pairs("tagged-address").items()},
        "Meta": args.pairs("meta"),
    }
    return {name: value for name, value in fields.items() if value}


def _parse_tagged_address(text: str) -> dict[str, str | int]:
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.startswith("[")):
        raise CommandError(f"Invalid Tagged Address: address {text}: missing port in address")
    if not port.isdecimal():
        raise CommandError(f'Invalid Tagged Address: address {text}: "{port}" is not a port')
    return {"Address": host.strip("[]"), "Port": int(port)}


SERVICES: Final = Group(
    "services",
    "Registers, changes, drains and deregisters the agent's services. For services across the cluster, see `catalog`",
    {
        "register": Action(
            "services register [options] [FILE...]",
            "Registers services with the agent",
            _register,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("name", help="Name of the service."),
                Flag("id", help="Service instance ID. Default: the service name.", excludes=(ARGUMENTS,), is_dispensable=True),
                Flag(
                    "address",
                    help="Service address. Default: the node's address.",
                    excludes=(ARGUMENTS,),
                    is_dispensable=True,
                ),
                Flag("port", FlagType.INT, "Service port.", excludes=(ARGUMENTS,), is_dispensable=True),
                Flag(
                    "socket",
                    help="Path to the service's Unix socket, used instead of a port.",
                    excludes=(ARGUMENTS,),
                    is_dispensable=True,
                ),
                Flag(
                    "tag",
                    FlagType.LIST,
                    "Tag to add to the service. May be repeated.",
                    excludes=(ARGUMENTS,),
                    is_dispensable=True,
                ),
                Flag(
                    "meta",
                    FlagType.PAIRS,
                    "Metadata to set on the service. May be repeated.",
                    excludes=(ARGUMENTS,),
                    is_dispensable=True,
                ),
                Flag("kind", help="Service kind, for proxies and gateways.", excludes=(ARGUMENTS,), is_dispensable=True),
                Flag(
                    "tagged-address",
                    FlagType.PAIRS,
                    "Tagged address with its port. May be repeated.",
                    metavar="name=address:port",
                    excludes=(ARGUMENTS,),
                    is_dispensable=True,
                ),
            ),
            "Define the services in HCL or JSON configuration files, or with flags.",
            examples=("-name=web -port=8080", "web.hcl"),
        ),
        "deregister": Action(
            "services deregister [options] [FILE...]",
            "Deregisters services from the agent",
            _deregister,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("id", help="Service instance ID."),
                Flag(
                    "node",
                    help="Node the instance is registered on, if not this agent's node. That node's agent also removes the "
                    "instance as soon as it is reachable.",
                    refuses_empty=True,
                ),
            ),
            examples=("-id=web",),
        ),
        "set": LazyCommand("services_set:SET", "Overrides the weight and tags of a running instance"),
        "wait": LazyCommand("services_wait:WAIT", "Waits until the instances of a service keep passing their checks"),
        "drain": DRAIN,
        "zombies": LazyCommand("services_zombies:ZOMBIES", "Lists instances whose registration may be stale"),
    },
    examples=("services register -name=web -port=8080", "services register web.hcl", "services deregister -id=web"),
)
