"""Agents that record keys, and the erasure of `secret/`."""

import base64
from functools import partial
from typing import Final

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import Result, run_in_process
from tests.framework.waiting import until

HISTORY: Final = '-hcl=history { retention = "1d" kv_prefixes = ["config/", "secret/"] }'
ACL: Final = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" default = "root" } }'


def list_values(agent: Agent, prefix: str) -> list[bytes]:
    rows = agent.http("GET", f"/v1/history/kv?prefix={prefix}&after")["Rows"]
    return [base64.b64decode(row["Value"] or "") for row in rows]


def write(recorders: list[Agent], key: str, *values: bytes) -> None:
    def is_recorded(value: bytes) -> bool:
        return all(value in list_values(each, key) for each in recorders)

    for value in values:
        until(partial(recorders[0].put, key, value), "the write")
        until(partial(is_recorded, value), "the version")


def has_leak(agent: Agent) -> bool:
    return any(b"LEAKED" in path.read_bytes() for path in agent.data_dir.glob("history.db*"))


def erase(agent: Agent, *flags: str, is_prefix: bool = True) -> Result:
    """Run the command without its wait, which would take real time."""
    arguments = ("history", "erase", "-yes", "-wait=0s", f"-recurse={is_prefix}", *flags, "secret/")
    return run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}", variables={})


def wait_for_pending(agent: Agent, *names: str) -> None:
    until(lambda: agent.http("GET", "/v1/history/erasure?key=secret/&recurse")["Pending"] == [*names], f"only {names} to remain")
