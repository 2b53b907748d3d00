"""Information about the agent: sections of `consul info`."""

import os
import platform
import sys
import threading

from discovery import __version__
from discovery.base.release import COMPATIBLE_VERSION
from discovery.model.agent import LocalServices

from . import open_files


def agent_section(local: LocalServices) -> dict[str, str]:
    checks = local.checks().values()
    return {
        "check_monitors": str(sum(1 for check in checks if check.type == "script")),
        "check_ttls": str(sum(1 for check in checks if check.type == "ttl")),
        "checks": str(len(checks)),
        "services": str(len(local.services())),
    }


def build_section() -> dict[str, str]:
    return {"prerelease": "", "revision": __version__, "version": COMPATIBLE_VERSION}


def runtime_section() -> dict[str, str]:
    return {
        "arch": platform.machine(),
        "cpu_count": str(os.cpu_count() or 1),
        "goroutines": str(threading.active_count()),
        "max_procs": str(os.cpu_count() or 1),
        "os": sys.platform,
        "version": f"python{platform.python_version()}",
        **open_files.read_stats(),
    }
