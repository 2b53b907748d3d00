"""Features: additions to the log, the snapshot and RPC that a cluster uses only when all its servers know them.

To add a command, a snapshot section or an RPC method, name it in an entry of `FEATURES`. Servers then announce the feature in
gossip, and refuse its commands and methods until all of them do (`server.replication.feature_gate`). `tests/upgrade` fails if an
addition is missing here. `docs/changing-formats.md` has the rules.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from . import methods as m
from .commands import AgentCommandChange, Etcd, ReplicationStart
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
UI: Final = Capability(
    "ui",
    methods=(
        m.INTERNAL_SERVICE_HEALTH,
        m.INTERNAL_NODE_HEALTH,
        m.INTERNAL_RECENT_CHANGES,
        m.INTERNAL_WRITE_ACCESS,
        m.KVS_SEARCH,
        m.KVS_LOCKS,
    ),
    disposable=True,
)
AGENT_COMMANDS: Final = Capability(
    "commands",
    commands=(AgentCommandChange,),
    methods=(m.AGENT_COMMAND_SEND, m.AGENT_COMMAND_WAIT, m.AGENT_COMMAND_TAKE, m.AGENT_COMMAND_REPORT),
    sections=("agent_commands",),
    disposable=True,
)
INTERMEDIATES: Final = Capability("subca", methods=(m.CONNECT_CA_SIGN_INTERMEDIATE,), disposable=True)
ENTRY_REPLICATION: Final = Capability(
    "entries",
    commands=(ReplicationStart,),
    methods=(m.INTERNAL_MESH_CONFIGURATION,),
    sections=("replication_source",),
    disposable=True,
)
ETCD: Final = Capability(
    "etcd", commands=(Etcd,), methods=(m.ETCD_WRITE, m.ETCD_LEASES, m.ETCD_MEMBER), sections=("etcd", "etcd_versions")
)
FEATURES: Final[tuple[Capability, ...]] = (DELAYS, UI, AGENT_COMMANDS, INTERMEDIATES, ENTRY_REPLICATION, ETCD)

BY_NAME: Final = {feature.name: feature for feature in FEATURES}
BY_COMMAND: Final = {command: feature for feature in FEATURES for command in feature.commands}
BY_METHOD: Final = {method: feature for feature in FEATURES for method in feature.methods}

_UNAVAILABLE: Final = "is not available until all servers support it"


class FeatureUnavailable(RequestFailed):
    """Request that was not executed, because some servers do not know its feature."""

    def __init__(self, feature: Capability, servers: Iterable[str]) -> None:
        super().__init__(
            f'feature "{feature.name}" {_UNAVAILABLE}: upgrade and start these servers, or remove them: {", ".join(servers)}'
        )


def is_unavailable(error: DiscoveryError) -> bool:
    """Return whether a request failed because a server is too old for it. Errors of other servers arrive as text."""
    return _UNAVAILABLE in error.text or "rpc: can't find" in error.text


def encode_known() -> str:
    """Return the names of all features of this release as one text."""
    return " ".join(sorted(BY_NAME))


def find_unknown(names: Iterable[str]) -> list[str]:
    """Return the names of features that this release does not have."""
    return sorted(name for name in names if name not in BY_NAME)
