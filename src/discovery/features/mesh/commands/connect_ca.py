"""`connect ca`: settings of the CA for services."""

import json
from typing import Final

from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import read_file
from discovery.syntax.user_files import decode_json

_PATH: Final = "/v1/connect/ca/configuration"


def _get_config(args: Arguments) -> None:
    with error_context("Error querying CA configuration"):
        configuration = create_client(args).get(_PATH).json()
    print_result(args, json.dumps(configuration, indent="\t"), configuration)


def _set_config(args: Arguments) -> None:
    if not args.text("config-file"):
        raise CommandError("The -config-file flag is required")
    configuration = decode_json(args.text("config-file"), read_file(args.text("config-file"), "Error reading config file"))
    if not isinstance(configuration, dict):
        raise CommandError("Error parsing config file: expected a JSON object with Provider and Config")
    if args.flag("force-without-cross-signing"):
        configuration["ForceWithoutCrossSigning"] = True
    with error_context("Error setting CA configuration"):
        create_client(args).put(_PATH, configuration)
    print_result(args, "Configuration updated!", {"Updated": True})


CA: Final = Group(
    "connect ca",
    "Manages the mesh CA",
    {
        "get-config": Action(
            "connect ca get-config [options]",
            "Shows the CA configuration",
            _get_config,
            (*SERVER_FLAGS, FORMAT),
        ),
        "set-config": Action(
            "connect ca set-config [options]",
            "Replaces the CA configuration",
            _set_config,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("config-file", help="JSON file containing the new configuration, in the format that `get-config` prints."),
                Flag(
                    "force-without-cross-signing",
                    FlagType.BOOL,
                    "Rotate the root without cross-signing it with the old one. This can cause some connections to fail.",
                ),
            ),
            "Changing the private key rotates the root certificate.",
            examples=("-config-file=ca.json",),
        ),
    },
    examples=("connect ca get-config", "connect ca set-config -config-file=ca.json"),
)
