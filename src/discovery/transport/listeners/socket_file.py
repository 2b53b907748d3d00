"""Socket files with an owner and a mode."""

import errno
import grp
import os
import pwd
import socket
import stat
from collections.abc import Callable
from contextlib import suppress

from .options import Listener


def bind_socket_file(listener: Listener) -> socket.socket:
    """Bind a socket file with the owner and mode of `listener`. It replaces a file from an earlier run.

    Raises `OSError`. The socket does not listen yet, so that no client can connect before the file is protected.
    """
    path = listener.unix_path
    with suppress(FileNotFoundError):
        if stat.S_ISSOCK(os.stat(path).st_mode):
            os.unlink(path)
    bound = socket.socket(socket.AF_UNIX)
    try:
        bound.bind(path)
    except OSError:
        bound.close()
        raise
    try:
        _set_owner(path, listener.unix_user, listener.unix_group)
        if listener.unix_mode is not None:
            os.chmod(path, listener.unix_mode)
    except OSError:
        bound.close()
        os.unlink(path)
        raise
    return bound


def _set_owner(path: str, user: str, group: str) -> None:
    """Set the owner of a file. Raises `OSError` if the user or group is unknown or may not be set."""
    if not user and not group:
        return
    try:
        owner = _parse_id(user, lambda name: pwd.getpwnam(name).pw_uid)
        owning_group = _parse_id(group, lambda name: grp.getgrnam(name).gr_gid)
    except KeyError as error:
        raise OSError(errno.EINVAL, f"unix_sockets: {error.args[0]}") from None
    os.chown(path, owner, owning_group)


def _parse_id(text: str, look_up: Callable[[str], int]) -> int:
    """Return the ID of a user or group given by name or number. For an empty text, return -1, which changes nothing."""
    if not text:
        return -1
    return int(text) if text.isdecimal() else look_up(text)
