"""Limit for open files, which is also the limit for connections."""

import logging
import resource
import sys
from typing import Final

from discovery.telemetry import fields

_log = logging.getLogger(__name__)

_RECOMMENDED: Final = 4096
"""Limit below which an agent with many clients may run out of descriptors."""
_MACOS_OPEN_MAX: Final = 10240
"""Soft limit that every version of macOS accepts. Its hard limit is "unlimited", which it may refuse as a soft limit."""


def raise_limit() -> None:
    """Raise the soft limit to the hard limit, and log both."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = max(soft, _MACOS_OPEN_MAX) if hard == resource.RLIM_INFINITY else hard
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    except (OSError, ValueError) as error:
        _log.warning("soft limit for open files not raised", extra=fields(soft=soft, hard=hard, error=error))
        return
    _log.info("soft limit for open files raised to the hard limit", extra=fields(soft=soft, hard=hard))
    if get_limit() < _RECOMMENDED:
        _log.warning(
            "hard limit for open files is low, raise it (systemd: LimitNOFILE)", extra=fields(hard=hard, recommended=_RECOMMENDED)
        )


def get_limit() -> int:
    """Return the number of files that the process can have open at the same time."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft
