"""Configuration of the new server, which the command gets like `agent`."""

import os
from collections.abc import Iterator, Sequence
from typing import Final

from discovery.cli.commands import agent
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.config.load import LoadedConfig, Sources, load
from discovery.config.options import Options
from discovery.daemon.certificates import REJECTION_ACTION
from discovery.daemon.preflight import check_configuration, find_unusable_paths
from discovery.daemon.route_address import load_with_address
from discovery.features.etcd import commands as etcd_commands
from discovery.model.feature import Feature

from .report import print_detail

SERVER_FLAGS: Final = {flag.name: flag._replace(group="Options of the New Server") for flag in agent.FLAGS}


def list_server_arguments(args: Arguments) -> list[str]:
    return [f"-{name}={text}" for name, text in args.raw_flags if name in SERVER_FLAGS]


def create_server_sources(args: Arguments) -> Sources:
    """Return the sources from the flags of `agent`, or from arguments that begin with `etcd`. Raises `ConfigError`."""
    return etcd_commands.create_sources(args.positional[1:], os.environ) if args.positional else agent.create_sources(args)


def check_http_access(options: Options) -> Iterator[str]:
    if options.http_config.allow_write_http_from or options.http_config.block_endpoints:
        yield "http_config.allow_write_http_from and block_endpoints may reject this command: set them after the migration."


def load_checked(features: Sequence[Feature], sources: Sources) -> tuple[Sources, LoadedConfig]:
    """Return the configuration with its final address, and print its warnings. Raises `ConfigError` and `CommandError`."""
    sources, loaded = load_with_address(features, sources, load(features, sources))
    contexts = check_configuration(features, loaded)
    if unusable := list(find_unusable_paths(loaded)):
        raise CommandError("\n  - ".join(("create these paths as root, and give them to the user of this command:", *unusable)))
    if contexts.rejection:
        raise CommandError(f"the other agents could not use the new server. {contexts.rejection} {REJECTION_ACTION}")
    for warning in loaded.warnings:
        print_detail(f"Warning: {warning}")
    return sources, loaded
