"""Distribution of the checks. Each agent computes it from the gossip members, so there is no coordinator."""

from collections.abc import Iterable
from hashlib import blake2b

from discovery.model.records import Node
from discovery.model.server_members import ALIVE, EXTERNAL_CHECKS_TAG, Member, parse_server

CheckKey = tuple[str, str]
"""Node name and check ID."""


def is_pinged(node: Node) -> bool:
    return bool(node.address) and (node.meta or {}).get("external-probe") == "true"


def find_agents(members: Iterable[Member]) -> frozenset[str]:
    """Return the names of the live client agents that allow external checks, or else those of such servers."""
    allowing = [member for member in members if EXTERNAL_CHECKS_TAG in member.tags and member.status == ALIVE]
    clients = [member for member in allowing if parse_server(member) is None]
    return frozenset(member.name for member in clients or allowing)


def choose_agent(key: CheckKey, agents: Iterable[str]) -> str:
    """Return the agent that runs a check. All releases must choose the same one.

    With rendezvous hashing, only the checks of an agent that joins or leaves move.
    """
    return max(agents, key=lambda agent: blake2b("\0".join((agent, *key)).encode(), digest_size=8).digest())
