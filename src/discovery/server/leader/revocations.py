"""Records of revoked management secrets, which keep a leader from creating `acl.tokens.initial_management` again.

A leader creates the configured management token if no token has its secret. So it must tell a revoked secret from a new one. It
cannot know which secrets are in the configuration files of the other servers, and those files change. So it records each
management token before the token is deleted or loses that right. Here, a management token is any token with `acl = "write"`,
whichever policy or role grants it. For example:

1. The configured secret leaks, and an operator deletes its token. The leader first writes a record for the secret.
2. Another server becomes the leader. It still has the secret in its configuration, and finds no token with it.
3. The new leader finds the record, so it logs that the secret is revoked instead of creating the token.

A *record* is a role without permissions, whose ID is a hash of the secret. Its description is the accessor of the token that is
still allowed to have this secret, if there is one. Clients cannot create, change or delete such a role, and the HTTP API does not
list it.

Roles are used because they are copied to each secondary datacenter, also one that runs Consul, and are part of an export to
Consul. A table of its own would need code for both, and a conversion of the stored records that ends the rollback.

Records of secrets that are known to be configured are permanent. Of the other records only the newest are kept, because
applications such as Vault may create and delete management tokens all day.
"""

import asyncio
import hashlib
import logging
import uuid
from typing import Final

from msgspec.structs import replace

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.acl.permissions import ACL, Access
from discovery.acl.rules import InvalidRules, parse
from discovery.model import commands as c
from discovery.model.acl import REVOCATION_PREFIX, AclPolicy, AclRole, TokenRow
from discovery.replication.replica import Replica
from discovery.server.access.sources import NO_ORIGINALS, Originals, list_sources
from discovery.state.acl import with_hash
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import in_batches
from discovery.telemetry import fields

from . import propose

INITIAL_DESCRIPTION: Final = "Initial Management Token"
_INITIAL_DESCRIPTIONS: Final = (INITIAL_DESCRIPTION, "Master Token")
"""Descriptions that leaders give to the configured token, including those of Consul."""
_PERMANENT_PREFIX: Final = f"{REVOCATION_PREFIX}configured-"
MAX_RECENT: Final = 1000
_MAX_HOLDERS: Final = 100
"""Maximum number of tokens that one change of a policy or role records. The change waits for their records."""
_HASH_ROUNDS: Final = 20_000
"""Rounds of the hash of a revoked secret. A configured secret may be weak, and a fast hash would let a reader guess it."""


class Revocations:
    """The leader's access to the records of revoked management secrets. Methods that write raise `DiscoveryError`.

    `secret` is the management secret in this server's configuration.
    """

    def __init__(self, replica: Replica, *, secret: str, datacenter: str, is_primary: bool, log: logging.Logger) -> None:
        self._replica = replica
        self._reader = replica.reader
        self._secret = secret
        self._datacenter = datacenter
        self._is_primary = is_primary
        self._log = log
        self._permanent: dict[str, AclRole] = {}
        """Permanent records that this server has seen as leader. It writes them again after a restore."""

    async def record(self, token: TokenRow, *, is_deleted: bool = True) -> None:
        """Record a token's secret as revoked before the token is deleted or loses the right to manage ACLs.

        Only secrets that a server may have in its configuration file are recorded.
        """
        is_configured = token.secret == self._secret or token.description in _INITIAL_DESCRIPTIONS
        if not is_configured and (not self._is_primary or token.auth_method or not await self._can_manage(token)):
            return
        key = await _compute_id(token.secret)
        prefix = _PERMANENT_PREFIX if is_configured or key in self._permanent else REVOCATION_PREFIX
        await self._write(AclRole(id=key, name=prefix + key, description="" if is_deleted else token.accessor))
        records = await self._reader.read(_read_records)
        recent = sorted((each for each in records.values() if not is_permanent(each)), key=lambda each: each.modify_index)
        if oldest := recent[:-MAX_RECENT]:
            await propose(self._replica, c.AclDelete(roles=[each.id for each in oldest]))
        if token.secret == self._secret:
            self.report()

    async def record_if_demoted(self, old: TokenRow, new: TokenRow) -> None:
        """Record a token before an update, if the update removes `global-management` or the right to manage ACLs."""
        if GLOBAL_MANAGEMENT.id in new.policies:
            return
        if GLOBAL_MANAGEMENT.id in old.policies or (await self._can_manage(old) and not await self._can_manage(new)):
            await self.record(old, is_deleted=False)

    async def record_holders(self, old: AclPolicy | AclRole, new: AclPolicy | AclRole | None) -> None:
        """Record the tokens of a policy or role before it stops granting the right to manage ACLs. `new` is None for a deletion.

        When such a token is deleted later, nothing shows that it was a management token.
        """
        if not await self._grants_management(old) or (new is not None and await self._grants_management(new)):
            return
        holders = await self._reader.read_in_steps(_list_holders, old.id)
        for token in sorted(holders, key=lambda each: each.create_index)[:_MAX_HOLDERS]:
            if await self._reader.read(_has_token, token.accessor):
                await self.record(token, is_deleted=False)

    async def _grants_management(self, linked: AclPolicy | AclRole) -> bool:
        # No stored policy or role has the empty ID, so this version is used.
        if isinstance(linked, AclPolicy):
            return await self._can_manage(TokenRow("", "", policies=("",)), Originals({"": linked}, {}))
        return await self._can_manage(TokenRow("", "", roles=("",)), Originals({}, {"": linked}))

    async def _can_manage(self, token: TokenRow, originals: Originals = NO_ORIGINALS) -> bool:
        """Return whether any of a token's rules grants `acl = "write"`."""
        if GLOBAL_MANAGEMENT.id in token.policies:
            return True
        sources = await self._reader.read(lambda store: list(list_sources(store.acl, token, self._datacenter, originals)))
        # Most rules need not be parsed. An escape sequence could hide the name of the resource.
        texts = [source.rules for source in sources if ACL in source.rules.lower() or "\\" in source.rules]
        return bool(texts) and await asyncio.to_thread(any, map(_has_management_rule, texts))

    async def allow(self, token: TokenRow) -> None:
        """Record that a client has deliberately written a token with a revoked secret, so that `enforce` does not delete it."""
        if token.description not in _INITIAL_DESCRIPTIONS:
            return
        key = await _compute_id(token.secret)
        record = await self._reader.read(lambda store: store.acl.roles.rows.get(key))
        # A deletion of the token may have been recorded meanwhile.
        if record is not None and record.description != token.accessor and await self._reader.read(_has_token, token.accessor):
            await self._write(replace(record, description=token.accessor))

    async def is_secret_revoked(self) -> bool:
        """Return whether the configured management secret is recorded as revoked. If it is, make the record permanent."""
        if not await self._reader.read(_read_records):
            return False
        key = await _compute_id(self._secret)
        record = await self._reader.read(lambda store: store.acl.roles.rows.get(key))
        if record is not None and not is_permanent(record):
            await self._write(replace(record, name=_PERMANENT_PREFIX + record.id))
        return record is not None

    def report(self) -> None:
        """Tell the operator that the configured secret is revoked."""
        self._log.warning(
            "the secret in acl.tokens.initial_management is revoked: remove or replace it in the files of all servers, because"
            " a new cluster would accept it again. If you have no management token, run `discovery acl reset`"
        )

    async def enforce(self) -> None:
        """Write again the revocation records that a restore has dropped, and delete configured tokens whose secret is revoked.

        A token with a revoked secret can exist for two reasons. A leader that ignored the records, such as Consul's, has created
        it from its configuration. Or it is an outdated copy in a secondary datacenter that has become the primary one.
        """
        records = await self._reader.read(_read_records)
        dropped = [each for each in self._permanent.values() if each.id not in records]
        self._permanent |= {each.id: each for each in records.values() if is_permanent(each)}
        if not self._is_primary or not (dropped or records):
            return
        rows = await self._reader.read(lambda store: list(store.acl.tokens.rows.values()))
        initial = [row async for batch in in_batches(rows) for row in batch if row.description in _INITIAL_DESCRIPTIONS]
        accessors = {await _compute_id(token.secret): token.accessor for token in initial}
        for record in dropped:
            # A token of the backup remains, because it may be the only one with which the operator can continue.
            await self._write(replace(record, description=accessors.get(record.id, "")))
        for record in (await self._reader.read(_read_records)).values():
            if (accessor := accessors.get(record.id)) and accessor != record.description:
                await propose(self._replica, c.AclDelete(tokens=[accessor]))
                self._log.warning("management token deleted, because its secret is revoked", extra=fields(accessor=accessor))

    async def _write(self, record: AclRole) -> None:
        await propose(self._replica, c.AclSet(roles=[with_hash(record)]))
        if is_permanent(record):
            self._permanent[record.id] = record


def is_permanent(role: AclRole) -> bool:
    """Return whether a role is the record of a secret that a server is known to have had in its configuration."""
    return role.name.startswith(_PERMANENT_PREFIX)


def _read_records(store: StateStore) -> dict[str, AclRole]:
    return {key: role for key, role in store.acl.roles.rows.items() if role.name.startswith(REVOCATION_PREFIX)}


def _has_token(store: StateStore, accessor: str) -> bool:
    return accessor in store.acl.tokens.rows


def _list_holders(store: StateStore, link_id: str) -> Steps[list[TokenRow]]:
    """Return the tokens that have a policy or role, except login tokens and those with `global-management`."""
    acl = store.acl
    roles = {role.id for role in acl.roles.rows.values() if link_id in (role.id, *(link.id for link in role.policies or ()))}
    holders = []
    for token in list(acl.tokens.rows.values()):
        is_holder = link_id in token.policies or not roles.isdisjoint(token.roles)
        if is_holder and not token.auth_method and GLOBAL_MANAGEMENT.id not in token.policies:
            holders.append(token)
        yield
    return holders


def _has_management_rule(text: str) -> bool:
    try:
        return any(rule.resource == ACL and rule.access is Access.WRITE for rule in parse(text, strict=False).rules)
    except InvalidRules:
        # Such rules may have been in effect in Consul, before a restore.
        return True


async def _compute_id(secret: str) -> str:
    digest = await asyncio.to_thread(hashlib.pbkdf2_hmac, "sha256", secret.encode(), b"revoked secret", _HASH_ROUNDS, 16)
    return str(uuid.UUID(bytes=digest))
