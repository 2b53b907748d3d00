"""Limit for open files, which is also the limit for connections."""

import logging
import os
import resource
import sys
from typing import Final

from discovery.telemetry import fields

_log = logging.getLogger(__name__)

RECOMMENDED_LIMIT: Final = 4096
"""Lowest limit for open files that is recommended. With less, an agent with many clients may run out of descriptors."""
_MACOS_OPEN_MAX: Final = 10240
"""Soft limit for open files that every version of macOS accepts.

The hard limit on macOS is "unlimited", and macOS may reject that value as a soft limit.
"""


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
    if get_limit() < RECOMMENDED_LIMIT:
        _log.warning(
            "hard limit for open files is low, raise it (systemd: LimitNOFILE)",
            extra=fields(hard=hard, recommended=RECOMMENDED_LIMIT),
        )


def get_limit() -> int:
    """Return the number of files that the process can have open at the same time."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def read_stats() -> dict[str, str]:
    """Return the limit, and the number of open files if the system reports it."""
    # Linux 6.2 and later report the number as the size of this directory. Listing it would block the event loop.
    directory = "/proc/self/fd"
    count = os.stat(directory).st_size if os.path.isdir(directory) else 0
    return {"max_open_files": str(get_limit()), **({"open_files": str(count)} if count else {})}
