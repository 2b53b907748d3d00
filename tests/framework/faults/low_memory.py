"""Servers in virtual time that are short of memory. Their use is fixed, so a test lowers their limit."""

from pathlib import Path

from tests.framework.agents import Agent
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.virtual.agents import FixedMemory
from tests.framework.waiting import until


def _locate_limit(server: Agent) -> Path:
    return server.log_file.with_suffix(".memory.hcl")


def add_limit_file(*servers: Agent) -> None:
    """Give servers that have not started yet the configuration file that `set_level` changes."""
    for server in servers:
        _locate_limit(server).touch()
        server.flags += (f"-config-file={_locate_limit(server)}",)


def set_level(percent: int, *servers: Agent, token: str = MANAGEMENT) -> None:
    """Make servers use this percentage of their limit, and wait until they have noticed."""
    # The level leaves out open requests, such as the ones that this function sends, so it needs a margin.
    limit_kib = int(FixedMemory.USED_BYTES * 100 / (percent + 0.1)) >> 10

    def has_noticed(server: Agent) -> bool:
        gauges = server.http("GET", f"/v1/agent/metrics?token={token}")["Gauges"]
        return any(each["Name"].endswith("memory_limit_bytes") and each["Value"] == limit_kib << 10 for each in gauges)

    for server in servers:
        _locate_limit(server).write_text(f'limits {{ max_memory = "{limit_kib}KiB" }}')
        server.http("PUT", f"/v1/agent/reload?token={token}")
    until(lambda: all(map(has_noticed, servers)), "the new memory limit")
