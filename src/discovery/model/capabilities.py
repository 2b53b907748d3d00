"""Capabilities: additions to the log, the snapshot and RPC that a cluster uses only when all its servers know them.

Each new command, snapshot section or RPC method belongs to a `Capability` of the `Schema`. Servers announce their capabilities in
gossip, and refuse the commands and methods of one until all of them do (`server.replication.capability_gate`). `tests/upgrade`
fails if an addition has none. `docs/changing-formats.md` has the rules. Gossip tags, snapshots and messages say "feature".
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from . import methods as m
from .commands import OriginChange
from .error_kinds import UNAVAILABLE_KINDS, ErrorKind
from .errors import DiscoveryError, RequestFailed


class Capability(NamedTuple):
    """Addition since release 0.2.0. `name` is short, because all gossip tags share 512 bytes, and it never changes."""

    name: str
    commands: tuple[type, ...] = ()
    methods: tuple[str, ...] = ()
    sections: tuple[str, ...] = ()
    disposable: bool = False
    """Whether a rollback may drop its data. Its commands and sections then have numbers from `commands.FIRST_DISPOSABLE` on."""


DELAYS: Final = Capability("delays", methods=(m.STATUS_DELAYS,), disposable=True)
DIGESTS: Final = Capability(
    "digest",
    methods=(
        m.STATUS_CAPTURE,
        m.STATUS_DIGEST,
        m.STATUS_REBUILD,
        m.OPERATOR_STATE_COMPARISON,
        m.OPERATOR_STATE_COMPARE,
        m.OPERATOR_STATE_REPAIR,
    ),
    disposable=True,
)
ORIGIN: Final = Capability(
    "origin",
    commands=(OriginChange,),
    methods=(m.INTERNAL_ORIGIN, m.OPERATOR_REPLICATION, m.OPERATOR_ACCEPT_PRIMARY),
    sections=("origin",),
    disposable=True,
)


class CapabilityUnavailable(RequestFailed):
    """Request that was not executed, because some servers do not know its capability."""

    kind = ErrorKind.CAPABILITY_UNAVAILABLE

    def __init__(self, capability: Capability, servers: Iterable[str]) -> None:
        super().__init__(
            f'feature "{capability.name}" is not available until all servers support it:'
            f" upgrade and start these servers, or remove them: {', '.join(servers)}"
        )


def is_unavailable(error: DiscoveryError) -> bool:
    """Return whether a request failed because a server is too old for it."""
    return error.kind in UNAVAILABLE_KINDS
