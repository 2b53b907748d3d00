"""Subsystems that `log_sublevels` can name, and their loggers.

Source: the names in Consul's log lines.
"""

import re
from importlib.util import find_spec
from typing import Final

_LOGGERS: Final = {
    "agent": "discovery",
    "agent.anti_entropy": "discovery.local.sync",
    "agent.server.autopilot": "discovery.server.autopilot",
    "agent.server.raft": "discovery.server.raft",
    "agent.server.rpc": "discovery.transport.rpc",
}
_GOSSIP: Final = re.compile(r"agent(?:\.server|\.client)?\.(?:serf|memberlist)(\.lan|\.wan|)")
_PACKAGE: Final = re.compile(r"agent\.([a-z_]+)")


def find_logger_name(subsystem: str) -> str | None:
    """Return the name of the logger for a subsystem such as `agent.http`, or None if there is no such subsystem."""
    if gossip := _GOSSIP.fullmatch(subsystem):
        return f"discovery.serf{gossip[1]}"
    if (package := _PACKAGE.fullmatch(subsystem)) and find_spec(f"discovery.{package[1]}"):
        return f"discovery.{package[1]}"
    return _LOGGERS.get(subsystem)
