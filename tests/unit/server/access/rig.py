"""Test rig for the token resolver."""

import asyncio
import uuid
from typing import Any
from unittest.mock import AsyncMock

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import Identity
from discovery.acl.permissions import KEY, Access
from discovery.acl.settings import AccessOptions
from discovery.base.errors import NoLeader
from discovery.model import commands as c
from discovery.model.acl import AclLink, AclPolicy, AclRole, ServiceIdentity, TokenRow
from discovery.replication.store_reader import StoreReader
from discovery.server.access.resolver import ServerIdentityResolver
from discovery.server.access.token_use import TokenUseLog
from discovery.state.store import StateStore
from discovery.telemetry import Sample
from tests.framework.schema import SCHEMA
from tests.unit.server.readers import Progress

POLICY = AclPolicy(id="p", name="writer", rules='key_prefix "a/" { policy = "write" }')
ROLE = AclRole(id="r", name="team", policies=[AclLink("p")], service_identities=[ServiceIdentity("db")])


def create_resolver(reader: StoreReader, options: AccessOptions, **parts: Any) -> ServerIdentityResolver:
    """Return the resolver of a healthy server in the primary datacenter, except for the given `parts`."""
    defaults: dict[str, Any] = {
        "uses": TokenUseLog(parts.get("clock", float)()),
        "wait_for_state": AsyncMock(),
        "find_source": lambda: "own",
        "ask_leader": AsyncMock(side_effect=NoLeader),
        "primary": None,
        "missing_copies": None,
        "duration": Sample(),
    }
    return ServerIdentityResolver(reader, options, **defaults | parts)


class Rig:
    def __init__(self, **options: Any) -> None:
        self.store = StateStore(SCHEMA)
        self.now = 1000.0
        self.progress = Progress()
        self.reader = StoreReader(self.store, self.progress)
        self.resolver = create_resolver(
            self.reader,
            AccessOptions(enabled=True, allow_by_default=False, **options),
            datacenter="dc1",
            log=DecisionLog(lambda: self.now),
            clock=lambda: self.now,
        )
        self.store.apply([c.AclSet(policies=[POLICY], roles=[ROLE])])

    def add_token(self, **fields: Any) -> TokenRow:
        token = TokenRow(str(uuid.uuid4()), str(uuid.uuid4()), **fields)
        self.store.apply([c.AclSet(tokens=[token])])
        return token

    def find(self, secret: str) -> Identity:
        return asyncio.run(self.resolver.resolve(secret))

    def writes(self, token: TokenRow, resource: str = KEY, name: str = "a/b") -> bool:
        return self.find(token.secret).authorizer.allows(resource, Access.WRITE, name)
