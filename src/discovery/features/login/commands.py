"""`login` and `logout`: tokens for credentials of other systems."""

import sys
from pathlib import Path
from typing import Final

from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import read_file
from discovery.storage.files import atomic_write


def _login(args: Arguments) -> None:
    for flag in ("method", "token-sink-file", "bearer-token-file"):
        if not args.text(flag):
            raise CommandError(f"Missing required '-{flag}' flag")
    if args.text("type"):
        print("Warning: -type has no effect", file=sys.stderr)
    path = args.text("bearer-token-file")
    bearer = read_file(path, "Error").decode(errors="replace").strip()
    if not bearer:
        raise CommandError(f"No bearer token found in {path}")
    body = {"AuthMethod": args.text("method"), "BearerToken": bearer, "Meta": args.pairs("meta")}
    with error_context("Error logging in"):
        token = create_client(args).post("/v1/acl/login", body).json()
    _write_secret(Path(args.text("token-sink-file")), token["SecretID"])
    print_result(args, "", {name: value for name, value in token.items() if name != "SecretID"})


def _write_secret(path: Path, secret: str) -> None:
    """Write a file that only this user can read. Programs that read it see either the old secret or the new one."""
    try:
        atomic_write(path, secret.encode())
    except OSError as error:
        raise CommandError(f"Error writing token to file sink: {format_file_error('open', error)}") from None


def _logout(args: Arguments) -> None:
    with error_context("Error destroying token"):
        create_client(args).post("/v1/acl/logout")
    print_result(args, "", {})


LOGIN: Final = Action(
    "login [options]",
    "Creates a token for credentials of a different system",
    _login,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("method", help="Name of the auth method."),
        Flag("bearer-token-file", help="File with the credentials, for example a JWT."),
        Flag("token-sink-file", help="File to which the secret ID of the new token is written."),
        Flag("meta", FlagType.PAIRS, "Metadata for the description of the token. May be repeated."),
        Flag("type", help="Type of the auth method. It is accepted for compatibility, and has no effect."),
    ),
    "`logout` deletes the token.",
)
LOGOUT: Final = Action(
    "logout [options]", "Deletes a token that `login` created", _logout, (*SERVER_FLAGS, FORMAT), "Select it with -token-file."
)
