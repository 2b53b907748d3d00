"""Errors of the Raft core."""

from discovery.base.identifiers import ServerId


class RaftError(Exception):
    """Base class of the errors that a correct caller must expect."""


class NotLeader(RaftError):
    """Request that only the leader can process. It had no effect on this server. `leader_id` is None if the leader is unknown."""

    def __init__(self, leader_id: ServerId | None) -> None:
        super().__init__(f"not the leader (leader: {leader_id or 'unknown'})")
        self.leader_id = leader_id


class ProposalRefused(RaftError):
    """Proposal that the leader did not append to its log. The caller may retry later."""


class ConfigurationRefused(RaftError):
    """Rejection of a membership change that is invalid or based on an outdated configuration.

    An example is the removal of the last voter.
    """


class TransferRefused(RaftError):
    """Leadership transfer to a server that cannot become leader."""


class AlreadyBootstrapped(RaftError):
    """Bootstrap of a server that already has a term or log."""


class MalformedMessage(RaftError):
    """Message that no correct server sends. The caller should close the connection."""


class InvariantViolated(AssertionError):
    """Broken guarantee of the protocol. The caller must stop this server."""
