"""Tokens with a few permissions, for tests of servers with ACLs."""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from discovery.acl.permissions import UNNAMED
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError
from discovery.model import commands as c
from discovery.model.acl import AclPolicy, TokenRow
from tests.framework.server_rig import Cluster, start_cluster

ROOT: Final = "root"
"""Secret of a token with all permissions."""

_EVERYTHING: Final = """
acl = "write" keyring = "write" operator = "write"
event_prefix "" { policy = "write" } key_prefix "" { policy = "write" } node_prefix "" { policy = "write" }
query_prefix "" { policy = "write" } service_prefix "" { policy = "write" intentions = "write" }
session_prefix "" { policy = "write" }
"""


@asynccontextmanager
async def start_protected_cluster(
    directory: Path, size: int = 1, *, access: AccessOptions | None = None, **options: Any
) -> AsyncIterator[tuple[Cluster, Tokens]]:
    """Start servers that reject everything by default, with the token `ROOT`."""
    access = access or AccessOptions(enabled=True, allow_by_default=False)
    async with start_cluster(directory, size, access=access, **options) as cluster:
        await cluster.wait_for_reconciliation()
        tokens = Tokens(cluster)
        await tokens.set_rules(ROOT, _EVERYTHING)
        yield cluster, tokens


class Tokens:
    """Creates and revokes tokens. The accessor of a token is `accessor of ` and its secret."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def grant(self, secret: str, *permissions: str) -> str:
        """Create or change a token. Permissions are written as `service:read:web`; `web*` is a prefix and the default is `*`."""
        await self.set_rules(secret, "\n".join(map(to_rule, permissions)))
        return secret

    async def set_rules(self, secret: str, rules: str) -> None:
        policy = AclPolicy(id=secret, name=f"policy-{uuid.uuid4()}", rules=rules)
        await self._propose(c.AclSet(policies=[policy], tokens=[TokenRow(f"accessor of {secret}", secret, policies=(secret,))]))

    async def revoke(self, secret: str) -> None:
        await self._propose(c.AclDelete(tokens=[f"accessor of {secret}"]))

    async def _propose(self, command: c.Command) -> None:
        leader = await self._cluster.leader()
        result = await leader.server.replica.propose(command)
        if isinstance(result, DiscoveryError):
            raise result


def to_rule(permission: str) -> str:
    resource, access, name = (*permission.split(":", 2), "*")[:3]
    if resource in UNNAMED:
        return f'{resource} = "{access}"'
    rule = f'policy = "{access}"'
    if resource == "intention":
        resource, rule = "service", f'policy = "deny" intentions = "{access}"'
    suffix = "_prefix" if name.endswith("*") else ""
    return f'{resource}{suffix} "{name.removesuffix("*")}" {{ {rule} }}'
