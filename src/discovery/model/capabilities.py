"""Features: additions to the log, the snapshot and RPC that a cluster uses only when all its servers know them.

To add a command, a snapshot section or an RPC method, name it in an entry of `FEATURES`. Servers then announce the feature in
gossip, and refuse its commands and methods until all of them do (`server.replication.feature_gate`). `tests/upgrade` fails if an
addition is missing here. `docs/changing-formats.md` has the rules.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from . import methods as m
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
