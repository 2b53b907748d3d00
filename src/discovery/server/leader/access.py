"""Leader tasks for ACLs: built-in objects, the configured tokens, and expired tokens."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from discovery.acl.identities import BUILTIN_POLICIES, GLOBAL_MANAGEMENT, INITIAL_POLICIES
from discovery.acl.identity import ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET
from discovery.acl.rules import InvalidRules, parse
from discovery.acl.settings import AccessOptions
from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model.acl import AclPolicy, TokenRow
from discovery.model.server_members import ServerMember, is_current
from discovery.replication.replica import Replica
from discovery.server.access.tokens import create_management_token
from discovery.state.acl import AccessControl, with_hash
from discovery.state.growth import Watermark
from discovery.state.store import StateStore
from discovery.tasks import runtime
from discovery.telemetry import fields

from . import propose
from .revocations import INITIAL_DESCRIPTION, Revocations

_RETRY_SECONDS: Final = 0.1
_WARN_AFTER_SECONDS: Final = 60.0
READY_TIMEOUT: Final = 5.0
REMOVAL_INTERVAL: Final = 30.0
"""Seconds between two removals of expired tokens. An expired token is rejected at once, even before it is removed."""
_BATCH: Final = 1000


class AccessTask:
    """Leader task that creates the built-in and configured ACL objects, and removes expired tokens.

    `servers` returns the gossip members that are accepted as servers.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        options: AccessOptions,
        datacenter: str,
        servers: Callable[[], Iterable[ServerMember]],
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._reader = replica.reader
        self._options = options
        self._is_primary = options.primary_datacenter in ("", datacenter)
        self._servers = servers
        self._log = log
        self._ready = asyncio.Event()
        self.deletions: Counter[tuple[str, str]] = Counter()
        """Type and key of each ACL object whose deletion is proposed, but not applied yet."""
        self.writes: Counter[tuple[str, str]] = Counter()
        """The same for the objects that are being created or updated."""
        self.revocations = Revocations(
            replica, secret=options.initial_management, datacenter=datacenter, is_primary=self._is_primary, log=log
        )

    async def run(self) -> None:
        """Run until cancelled."""
        self._ready.clear()
        await self._wait_for_servers()
        await self.revocations.enforce()
        await self.close_bootstrap_if_set_up()
        if self._is_primary:
            await self._create_objects()
        self._ready.set()
        await self.report_unreadable_policies()
        while True:
            await self.remove_expired()
            await asyncio.sleep(REMOVAL_INTERVAL)

    async def wait_until_ready(self) -> None:
        """Wait until tokens and policies can be written. Raises `RequestFailed` if some servers are not ready for it."""
        if self._ready.is_set():
            return
        try:
            async with asyncio.timeout(READY_TIMEOUT):
                await self._ready.wait()
        except TimeoutError:
            names = ", ".join(self.find_unprepared())
            raise RequestFailed(f"ACLs cannot be changed yet: set acl.enabled on all servers ({names})") from None

    def find_unprepared(self) -> list[str]:
        """Return the names of the other servers that have ACLs disabled.

        They may be unable to read log commands that change ACLs.
        """
        servers = self._servers()
        peers = self._replica.configuration.ids()
        others = (server for server in servers if server.id != self._replica.server_id and is_current(server, peers))
        return sorted(server.name for server in others if not server.access_control)

    async def _wait_for_servers(self) -> None:
        """Wait until all servers have ACLs enabled, so that they can read ACL commands.

        Return at once if the state has policies.
        """
        if await self._reader.read(lambda store: bool(store.acl.policies.rows)):
            return
        clock = asyncio.get_running_loop().time
        warn_at = clock() + _WARN_AFTER_SECONDS
        while unprepared := self.find_unprepared():
            if clock() >= warn_at:
                warn_at += _WARN_AFTER_SECONDS * 60
                self._log.warning(
                    "no tokens and policies can be written yet: set acl.enabled on these servers too, or remove them",
                    extra=fields(servers=", ".join(unprepared)),
                )
            await asyncio.sleep(_RETRY_SECONDS)

    async def close_bootstrap_if_set_up(self) -> None:
        """Mark the ACL bootstrap as done if the ACLs were set up in another way. Raises `DiscoveryError`.

        Otherwise any client could get a management token by calling the bootstrap. Once the bootstrap is marked as done, calling
        it requires the reset file.

        A secondary datacenter always marks it as done. If that datacenter later becomes the primary one, its data may not show
        that the ACLs were set up.
        """
        if await self._reader.read(lambda store: _is_bootstrapped(store) or (self._is_primary and _is_new(store.acl))):
            return
        # Servers of all releases know this command. It needs a token, so it gets one that has expired and grants nothing.
        unusable = TokenRow(runtime.create_uuid(), runtime.create_uuid(), local=True, expires=1)
        await self._replica.propose(c.AclBootstrap(unusable))
        await propose(self._replica, c.AclDelete(tokens=[unusable.accessor]))

    async def _create_objects(self) -> None:
        """Create the built-in policies, the anonymous token and the configured tokens, if they are missing.

        Low memory does not stop this, because no token can be deleted until it is done.
        """
        if (command := await self._reader.read(_plan_builtin_objects)) is not None:
            await propose(self._replica, command, Watermark.NEVER)
        for key, secret in self._options.initial_tokens.items():
            await self._create_initial_token(key, secret)
        # This comes last, because clients conclude from a working management token that everything is ready.
        await self._create_management_token()

    async def _create_initial_token(self, key: str, secret: str) -> None:
        """Create a token of `acl.initial_tokens`, but only before the bootstrap, so that a deleted token stays deleted."""
        if not secret or await self._reader.read(lambda store: store.acl.find_token(secret)) is not None:
            return
        setting = f"acl.initial_tokens.{key}"
        if await self._reader.read(_is_bootstrapped):
            self._log.warning(
                "configured token not created, because the cluster is not new: create it with `acl token create -secret`,"
                " or remove the setting",
                extra=fields(setting=setting),
            )
            return
        name, description, rules = INITIAL_POLICIES[key]
        policy = await self._reader.read(lambda store: store.acl.find_policy(name))
        if policy is None:
            policy = with_hash(AclPolicy(id=runtime.create_uuid(), name=name, description=description, rules=rules))
            await propose(self._replica, c.AclSet(policies=[policy]), Watermark.NEVER)
        token = TokenRow(runtime.create_uuid(), secret, description, policies=(policy.id,), created=runtime.time_ns())
        await propose(self._replica, c.AclSet(tokens=[token]), Watermark.NEVER)
        self._log.info("token created from the configuration", extra=fields(setting=setting, accessor=token.accessor))

    async def _create_management_token(self) -> None:
        """Create the configured management token, unless its secret is in use or has been revoked."""
        secret = self._options.initial_management
        existing = await self._reader.read(lambda store: store.acl.find_token(secret))
        if not secret or (existing is not None and GLOBAL_MANAGEMENT.id in existing.policies):
            return
        if await self.revocations.is_secret_revoked():
            self.revocations.report()
            return
        if existing is not None:
            return
        token = create_management_token(secret, INITIAL_DESCRIPTION, runtime.time_ns())
        # The first management token counts as the bootstrap, so that no client can bootstrap afterwards.
        command = c.AclSet(tokens=[token]) if await self._reader.read(_is_bootstrapped) else c.AclBootstrap(token)
        await propose(self._replica, command, Watermark.NEVER)
        self._log.info("management token created from the configuration", extra=fields(accessor=token.accessor))

    async def report_unreadable_policies(self) -> None:
        """Log each policy whose rules cannot be parsed, because all requests with such a policy are rejected.

        We do not accept such rules, but Consul does, so a restored snapshot may contain them.
        """
        for policy in await self._reader.read(lambda store: list(store.acl.policies.rows.values())):
            try:
                await asyncio.to_thread(parse, policy.rules, strict=False)
            except InvalidRules as error:
                self._log.error(
                    "all requests with tokens of this policy are rejected, because its rules cannot be read: correct them with"
                    " `discovery acl policy update` and a management token",
                    extra=fields(policy=policy.name, error=error),
                )

    async def remove_expired(self) -> None:
        """Remove the tokens that have expired. Global ones are removed by the primary datacenter."""
        own = [token for token in await self._reader.read(_list_expired) if self._is_primary or token.local]
        for start in range(0, len(own), _BATCH):
            batch = own[start : start + _BATCH]
            for token in batch:
                await self.revocations.record(token)
            await propose(self._replica, c.AclDelete(tokens=[token.accessor for token in batch]))


def _plan_builtin_objects(store: StateStore) -> c.AclSet | None:
    acl = store.acl
    policies = [
        with_hash(replace(policy, name=stored.name, description=stored.description) if stored is not None else policy)
        for policy in BUILTIN_POLICIES
        if (stored := acl.policies.rows.get(policy.id)) is None or stored.rules != policy.rules
    ]
    anonymous = TokenRow(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET, "Anonymous Token", created=runtime.time_ns())
    tokens = [] if ANONYMOUS_ACCESSOR in acl.tokens.rows else [anonymous]
    # Both go into one command, because `_is_new` treats policies without the anonymous token as replicated copies.
    return c.AclSet(policies=policies, tokens=tokens) if policies or tokens else None


def _list_expired(store: StateStore) -> list[TokenRow]:
    now = runtime.time_ns()
    return [store.acl.tokens.rows[accessor] for accessor, expires in store.acl.expiring.items() if expires <= now]


def _is_bootstrapped(store: StateStore) -> bool:
    return store.acl.bootstrap_index != 0


def _is_new(acl: AccessControl) -> bool:
    """Return whether the ACL data is still untouched: it has at most the objects that a leader creates by itself at the start."""
    if ANONYMOUS_ACCESSOR not in acl.tokens.rows:
        return not (acl.tokens.rows or acl.policies.rows or acl.roles.rows or acl.auth_methods.rows)
    initial = {policy.id for each in INITIAL_POLICIES.values() if (policy := acl.find_policy(each.name)) is not None}
    return (
        not (acl.roles.rows or acl.auth_methods.rows)
        and acl.policies.rows.keys() <= initial | {policy.id for policy in BUILTIN_POLICIES}
        and all(
            initial.issuperset(token.policies) if token.policies else token.accessor == ANONYMOUS_ACCESSOR
            for token in acl.tokens.rows.values()
        )
    )
