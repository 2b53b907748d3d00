"""Tasks that run only on the leader: reconciliation of members, autopilot, and expiry of sessions."""

from discovery.model.commands import Command
from discovery.model.errors import DiscoveryError
from discovery.server.replication.replica import Replica


async def propose(replica: Replica, command: Command) -> None:
    """Execute a command. Raises `NoLeader`, `OutcomeUnknown` and the command's error."""
    result = await replica.propose(command)
    if isinstance(result, DiscoveryError):
        raise result
