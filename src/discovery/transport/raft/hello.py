"""First frame of a Raft connection, and the reasons to close one."""

from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.base.identifiers import ServerId

FORMAT: Final = 1
"""Version of the message encoding."""


class Hello(msgspec.Struct, frozen=True):
    """First frame of a Raft connection, which identifies the server that opens it.

    If `snapshot` is true, a snapshot follows instead of Raft messages.

    Servers ignore fields that they do not know, and accept a `Hello` without the fields that have a default.
    """

    format: int
    cluster: str
    """Datacenter. It must be the same on both servers."""
    server_id: ServerId
    snapshot: bool
    cluster_id: str = ""
    """Id of the sender's cluster. Empty if it knows none yet."""
    challenge: str = ""
    """Challenge that the receiver must return as `proof` in its own `Hello`.

    By returning it, the receiver proves that it really is reachable at the address that the sender has for it.
    """
    proof: str = ""
    receiver: str | None = None
    """Raft node for which the connection is meant, if the process has several. It is empty for the server's main node.

    A server that omits this field is too old, and is rejected.
    """


class PeerRefused(Exception):
    """Reason to close a Raft connection.

    `setting` is the responsible configuration option, or empty. `values` are further fields for the log.
    """

    def __init__(self, reason: str, setting: str = "", values: Mapping[str, object] | None = None) -> None:
        super().__init__(reason)
        self.setting = setting
        self.values = values or {}
