"""Capabilities: additions to the log, the snapshot and RPC that a cluster uses only when all its servers know them.

During a rolling upgrade, old and new servers run together. If a new leader wrote a new kind of command, the old servers could not
apply it. They cannot simply skip unknown commands either, because their data would then silently differ.

A *capability* is a named group of commands, snapshot sections and RPC methods that a release has added. Each server
announces its capabilities in a gossip tag. The rule: servers reject the commands and methods of a capability until all servers
announce it (`replication.capability_gate`). A failed server counts while it is in the Raft configuration, because it will
read the log when it returns.

For example, a release adds the capability `leases`:

1. Two of three servers are upgraded. A request for a lease fails with `CapabilityUnavailable`, which names the third server.
2. The third server is upgraded and announces `leases`. The same request now succeeds.
3. Its command is in the log, and later snapshots name the capability. The servers can no longer go back to the old release.

A *disposable* capability has only data that the cluster can afford to lose. Old servers skip its commands and sections, so using
it does not prevent a rollback.

`tests/compatibility/upgrade` fails if an addition has no capability, and `docs/contributing/formats.md` has the rules. Gossip
tags, snapshots and messages for operators call a capability a "feature".
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from discovery.base.error_kinds import UNAVAILABLE_KINDS, ErrorKind
from discovery.base.errors import DiscoveryError, RequestFailed

from .commands import OriginChange, SplitQueryChange, UseExclusiveNames, UseNewRules
from .rpc import methods as m


class Capability(NamedTuple):
    """Named group of commands, RPC methods and snapshot sections that a cluster uses only when all its servers know them.

    `name` must be short, because all gossip tags share 512 bytes. It must never change after a release.
    """

    name: str
    commands: tuple[type, ...] = ()
    methods: tuple[str, ...] = ()
    sections: tuple[str, ...] = ()
    disposable: bool = False
    """Whether older releases may skip this capability's data, so that it does not prevent a rollback.

    If so, its command tags and section numbers must be `commands.FIRST_DISPOSABLE` or higher.
    """
    is_pairwise: bool = False
    """Whether its methods concern only two servers. The caller then checks the other's tags, and older servers do not matter."""


ACL_CONDITIONS: Final = Capability("cas", methods=m.CONDITIONAL_METHODS, disposable=True)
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
EXCLUSIVE_NAMES: Final = Capability("excl", commands=(UseExclusiveNames,), sections=("claims",))
NEW_RULES: Final = Capability("rules", commands=(UseNewRules,))
"""Capability that releases before 0.5.0 lack. Each cluster uses it, so that they reject its data."""
SPLITS: Final = Capability("split", commands=(SplitQueryChange,), methods=(m.PREPARED_QUERY_APPLY_SPLIT,))
LOCK_DELAYS: Final = Capability("ld", sections=("lock_delays",), disposable=True)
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
    """Return whether a request failed because a server runs a release that is too old to support the request."""
    return error.kind in UNAVAILABLE_KINDS
