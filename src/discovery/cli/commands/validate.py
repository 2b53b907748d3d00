"""`validate`: checks whether an agent would start with the given configuration files."""

import io
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.cli.action import Action
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.main import PROGRAM
from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.daemon.certificates import REJECTION_ACTION, check_installed_certificates, describe_rejection, read_certificates
from discovery.daemon.preflight import check_data_dir, check_definitions, find_unusable_paths

_FLAGS: Final = (
    Flag("config-format", FlagType.TEXT, "Format of all files, `hcl` or `json`, regardless of their extensions."),
    Flag("data-dir", FlagType.TEXT, "Data directory, if you pass it to the agent with -data-dir."),
    Flag("etcd-config", FlagType.TEXT, "etcd YAML configuration file to validate along with the other files."),
    Flag("partial", FlagType.BOOL, "Treat the files as a partial configuration, such as a single service definition file."),
    Flag("quiet", FlagType.BOOL, "Print only errors."),
    Flag("require-certificates", FlagType.BOOL, "Treat a missing or unreadable certificate or key as an error."),
)
_ASSUMED: Final = {
    "acl.enabled": ("false",),
    "bind_addr": ("127.0.0.1",),
    "data_dir": ("/nonexistent",),
    "enable_local_script_checks": ("true",),
    "node_name": ("node",),
}
"""Placeholder values for the settings that `-partial` assumes to be in other files, which are not being validated."""


def _has_scope(path: Path) -> bool:
    """Return whether a directory is one for `apply`. An agent's configuration may also have a file of this name."""
    try:
        return b"owns" in (path / "apply.hcl").read_bytes().replace(b"\0", b"")
    except OSError:
        return False


def _run(parsed: Arguments) -> int:
    """Validate the configuration and return the exit code. Warnings are printed to stderr."""
    paths = tuple(map(Path, parsed.positional))
    etcd_file = parsed.text("etcd-config")
    if not all(parsed.positional) or not (paths or etcd_file):
        raise CommandError("Must specify at least one config file or directory")
    if len(paths) == 1 and _has_scope(paths[0]) and (apply := PROGRAM.find("apply", parsed.load_schema)):
        with redirect_stdout(io.StringIO() if parsed.flag("quiet") else sys.stdout):
            return apply(["-validate", "--", str(paths[0])], parsed.load_schema)
    features = parsed.load_schema().features
    flags: dict[str, tuple[str, ...]] = {"data_dir": (parsed.text("data-dir"),)} if parsed.text("data-dir") else {}
    sources = Sources(paths=paths, etcd_file=etcd_file, format=parsed.text("config-format"), flags=flags)
    is_partial = parsed.flag("partial")
    try:
        loaded = load(features, replace(sources, assumed=_ASSUMED) if is_partial else sources)
        check_definitions(features, loaded, is_partial=is_partial)
        if parsed.flag("require-certificates"):
            read_certificates(loaded)
        absent = check_installed_certificates(loaded)
        # These are not errors, because the agent may run as another user, and systemd creates directories for it.
        unusable = [] if is_partial else list(find_unusable_paths(loaded))
        if not is_partial and not unusable:
            check_data_dir(features, loaded)
    except ConfigError as error:
        raise CommandError(f"Config validation failed: {error}") from None
    if not parsed.flag("quiet"):
        for warning in (*loaded.warnings, *(f"{text}. An agent of this user would not start." for text in (*absent, *unusable))):
            print(warning, file=sys.stderr)
        if not is_partial and (rejection := describe_rejection(loaded.options)):
            print(rejection, REJECTION_ACTION, file=sys.stderr)
        print("Configuration is valid!")
    return 0


VALIDATE: Final = Action(
    "validate [options] FILE_OR_DIRECTORY...",
    "Validates agent configuration files and directories, and reports all errors",
    _run,
    _FLAGS,
    "Pass an agent's complete configuration. For a single file containing services, checks or watches, add -partial. A "
    'directory with an apply.hcl is validated as input for "discovery apply". The exit '
    "code is 0 if the configuration is valid and 1 otherwise.",
    examples=("/etc/discovery", "-partial web.hcl", "cluster/"),
)
