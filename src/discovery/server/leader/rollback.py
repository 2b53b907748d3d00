"""End of the rollback to release 0.4.0, before a write that its store would refuse (`state.old_rules`)."""

from discovery.model.capabilities import NEW_RULES
from discovery.model.commands import Command, UseNewRules
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore


def can_roll_back(store: StateStore) -> bool:
    """Return whether a server of 0.4.0 may apply the next command. If not, the old rules need not be asked."""
    # A restore may replace the state by one without the capability.
    return NEW_RULES.name not in store.used_capabilities or store.is_restoring


def end_rollback(replica: Replica, write: Command) -> None:
    """Propose the command that servers of 0.4.0 cannot read. Raises `CapabilityUnavailable` in a mixed cluster, and `NoLeader`.

    Propose the write next, without an `await` in between. It then follows this command in the log, or is not in the log at all.
    If the log would refuse the write, raise that error instead, and propose nothing.
    """
    replica.check_proposal(write)
    replica.propose(UseNewRules())
