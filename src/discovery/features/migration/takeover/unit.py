"""Settings with which the packaged systemd unit runs a migrated server. Source: systemd.service(5)."""

import grp
import os
import pwd
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

_PROGRAM: Final = "/usr/bin/discovery"
_VALIDATE_FLAGS: Final = ("-config-format=", "-data-dir=", "-etcd-config=")


def describe_unit_override(arguments: Sequence[str], config_paths: Sequence[Path]) -> str:
    """Return the lines for `systemctl edit` that run an agent with `arguments` as the current user in this directory."""
    user = str(os.getuid())
    group = str(os.getgid())
    with suppress(KeyError):
        account = pwd.getpwuid(os.getuid())
        group = grp.getgrgid(os.getgid()).gr_name
        user = account.pw_name
    lines = ["[Service]", f"User={user}", f"Group={group}", f"WorkingDirectory={os.getcwd().replace('%', '%%')}"]
    # The files of the old server decide where this one writes.
    lines.append("ProtectSystem=full")
    if os.getuid() == 0:
        # Without its capabilities, root could not read the files of the old server's user.
        lines.append("CapabilityBoundingSet=~")
    lines += ["ExecStart=", f"ExecStart={_format_command('agent', *arguments)}", "ExecReload="]
    flags = [argument for argument in arguments if not argument.startswith(("-config-dir=", "-config-file="))]
    # Without the other flags, `validate` could reject a configuration that is valid with them.
    if config_paths and all(flag.startswith(_VALIDATE_FLAGS) for flag in flags):
        command = _format_command("validate", "-quiet", "-require-certificates", *flags, *map(str, config_paths))
        lines.append(f"ExecReload={command}")
    lines.append("ExecReload=/bin/sh -c 'kill -HUP ${MAINPID}'")
    heading = 'To run this server with the packaged unit afterwards, enter these lines in "systemctl edit discovery":'
    return "\n    ".join((heading, *lines))


def _format_command(*arguments: str) -> str:
    return shlex.join((_PROGRAM, *arguments)).replace("\\", "\\\\").replace("%", "%%").replace("$", "$$")
