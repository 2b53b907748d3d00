"""Information about the agent: sections of `consul info`, and the `DebugConfig` of `agent/self`."""

import os
import platform
import sys
import threading
from collections.abc import Mapping

from discovery import __version__
from discovery.config.options import Options
from discovery.config.secrets import hide_secrets
from discovery.model.agent import LocalServices
from discovery.model.duration import Duration

from . import open_files

COMPATIBLE_VERSION = "1.8.7"
"""Consul release with which this agent is compatible. Clients use it to choose their behaviour."""

_ACRONYMS = {"dns": "DNS", "http": "HTTP", "id": "ID", "ttl": "TTL", "acl": "ACL", "ui": "UI", "tls": "TLS", "ca": "CA"}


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


def debug_config(options: Options) -> Mapping[str, object]:
    """Return all options under their CamelCase names, with secrets hidden."""
    # Clients read this duration, and expect Consul's text.
    return {**hide_secrets(options, _to_camel_case), "SessionTTLMin": str(Duration.from_seconds(options.session_ttl_min))}


def _to_camel_case(name: str) -> str:
    return "".join(_ACRONYMS.get(part, part.capitalize()) for part in name.split("_"))
