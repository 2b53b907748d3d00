"""Configuration of the new server, which the command gets like `agent`."""

from collections.abc import Sequence
from typing import Final

from discovery.cli.commands import agent
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.config.load import LoadedConfig, Sources, load
from discovery.daemon.preflight import check_configuration, find_unusable_paths
from discovery.model.feature import Feature

from .report import print_detail

SERVER_FLAGS: Final = {flag.name: flag._replace(group="Options of the New Server") for flag in agent.FLAGS}


def list_server_arguments(args: Arguments) -> list[str]:
    return [f"-{name}={text}" for name, text in args.raw_flags if name in SERVER_FLAGS]


def load_checked(features: Sequence[Feature], sources: Sources) -> LoadedConfig:
    """Return the configuration, and print its warnings. Raises `ConfigError` and `CommandError`."""
    loaded = load(features, sources)
    check_configuration(features, loaded)
    if unusable := list(find_unusable_paths(loaded)):
        raise CommandError("\n  - ".join(("create these paths as root, and give them to the user of this command:", *unusable)))
    for warning in loaded.warnings:
        print_detail(f"Warning: {warning}")
    return loaded
