"""Subsystems that `log_sublevels` can name, and their loggers.

Source: the names in Consul's log lines.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from .options import Options

_LOGGERS: Final = {
    "agent": "discovery",
    "agent.anti_entropy": "discovery.local.anti_entropy",
    "agent.server.autopilot": "discovery.server.autopilot",
    "agent.server.raft": "discovery.server.raft",
    "agent.server.rpc": "discovery.transport.rpc",
}
_GOSSIP: Final = re.compile(r"agent(?:\.server|\.client)?\.(?:serf|memberlist)(\.lan|\.wan|)")
_SUBSYSTEM: Final = re.compile(r"agent\.([a-z_]+)")
_PARTS: Final = (
    "acl", "cli", "cloud", "config", "daemon", "dns", "gossip", "grpc", "http", "listeners", "local", "membership", "model",
    "raft", "server", "state", "storage", "tasks", "telemetry", "transport", "wire", "xds",
)  # fmt: skip
"""Subsystems that are not named after a feature."""


def find_logger_name(subsystem: str) -> str | None:
    """Return the name of the logger for a subsystem such as `agent.http`, or None if no subsystem can have this name."""
    if gossip := _GOSSIP.fullmatch(subsystem):
        return f"discovery.serf{gossip[1]}"
    return _LOGGERS.get(subsystem) or (f"discovery.{found[1]}" if (found := _SUBSYSTEM.fullmatch(subsystem)) else None)


def check_log_subsystems(options: Options, features: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each unknown subsystem in `log_sublevels`. `features` are the names of the binary's features."""
    for subsystem in options.log_sublevels:
        name = found[1] if (found := _SUBSYSTEM.fullmatch(subsystem)) else ""
        exists = name in (*_PARTS, *features)
        if not (exists or subsystem in _LOGGERS or _GOSSIP.fullmatch(subsystem)):
            yield f'log_sublevels: "{subsystem}" has no effect: expected a subsystem from the log lines, such as agent.http'
