"""Certificate authority of Connect on the leader: creation, changes of its settings, rotation of the root, and signatures.

Its state is in the log, so every later leader can continue. Work with keys runs in threads, and the package for it is loaded at
the first use, because it takes long. A secondary datacenter has no root of its own: the primary one signs its key.
"""

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from discovery.features.mesh import schema
from discovery.features.mesh.ca.identity import cluster_id_of, trust_domain
from discovery.features.mesh.ca.roots import find_signer, is_intermediate, merge, needs_intermediate, retire, without_unused
from discovery.features.mesh.ca.settings import (
    PRIVATE_KEY,
    PROVIDER,
    SHOWN_DEFAULTS,
    AuthoritySettings,
    InvalidSettings,
    find_unknown,
    parse_settings,
    refuse_misplaced_key,
    without_private_key,
    without_root,
)
from discovery.features.mesh.state import State as MeshState
from discovery.model.errors import CertificateRateExceeded, InvalidRequest, NoLeader, OutcomeUnknown, RequestFailed
from discovery.model.redaction import HIDDEN, remove_private_keys
from discovery.model.server_members import LEFT, find_servers
from discovery.server.context import ServerContext
from discovery.tasks import load_module
from discovery.telemetry import fields

from .primary import PrimaryDatacenter

if TYPE_CHECKING:
    from discovery.features.mesh.ca.certificates import SigningRequest

_CREATION_DELAY_SECONDS: Final = 0.5
"""Time after an election at which the first root is created, so that it does not delay the start. Requests do not wait for it."""
_RETRY_SECONDS: Final = 0.1
_RETRY_SETTINGS_SECONDS: Final = 60.0
_WARN_AFTER_SECONDS: Final = 60.0
_PRUNE_INTERVAL_SECONDS: Final = 3600.0
_CLUSTER_ID: Final = "ClusterID"
_NO_OWN_ROOT: Final = (
    "this datacenter has only an intermediate certificate: correct primary_datacenter, or create a root with "
    '"PUT /v1/connect/ca/configuration" in the primary datacenter'
)
_MAX_DELAY_SECONDS: Final = 0.5
"""Time for which a request above the limit waits before it is refused."""


class SigningLimit:
    """Limit for signatures per second or else for concurrent ones, so that a rotation leaves processor time. 0 means none."""

    def __init__(self) -> None:
        self._next_start = 0.0
        self._running = 0
        self._finished = asyncio.Condition()

    @asynccontextmanager
    async def acquire(self, max_per_second: float, max_concurrent: int) -> AsyncIterator[None]:
        """Wait until the next signature may start. Raises `CertificateRateExceeded`."""
        if max_per_second > 0:
            await self._wait_for_start(max_per_second)
        elif max_concurrent > 0:
            await self._wait_for_others(max_concurrent)
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            async with self._finished:
                self._finished.notify()

    async def _wait_for_start(self, max_per_second: float) -> None:
        now = asyncio.get_running_loop().time()
        start = max(now, self._next_start)
        if start - now > _MAX_DELAY_SECONDS:
            raise CertificateRateExceeded
        self._next_start = start + 1 / max_per_second
        await asyncio.sleep(start - now)

    async def _wait_for_others(self, max_concurrent: int) -> None:
        try:
            async with asyncio.timeout(_MAX_DELAY_SECONDS), self._finished:
                await self._finished.wait_for(lambda: self._running < max_concurrent)
        except TimeoutError:
            raise CertificateRateExceeded from None


class CertificateAuthority:
    """The authority, as the leader uses it. `config` has the initial settings, with the names of the HTTP API.

    `primary` is None in the primary datacenter."""

    def __init__(self, server: ServerContext, config: Mapping[str, Any], primary: PrimaryDatacenter | None) -> None:
        self._config = config
        self._replica = server.replica
        self._store = server.store
        self._datacenter = server.options.datacenter
        self.primary = primary
        self._members = server.members
        self._propose = server.propose
        self._log = server.log
        self._requested = asyncio.Event()
        """Set when a request needs a root, which is then created at once."""
        self._change_lock = asyncio.Lock()
        self._signing_limit = SigningLimit()

    def request_creation(self) -> None:
        """Create the first root now, if there is none."""
        self._requested.set()

    # --- Task of the leader -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Store the settings at once, and create the first root soon. Then remove old roots, until cancelled.

        In a secondary datacenter, follow the roots of the primary one instead.
        """
        await self._replica.finish_entry()
        if self._store.feature(MeshState).connect_ca.authority().value is None:
            await self._wait_for_servers()
            await self._store_initial_settings()
        self._compare_with_file()
        if self.primary is not None:
            await self.primary.follow(
                partial(self._follow_roots, self.primary),
                "certificate authority not updated from the primary datacenter, will retry: it must be reachable, upgraded "
                "and have Connect enabled, and the replication token needs operator:write",
            )
        while not self._read_settings().private_key:
            await self._wait_for_request()
            try:
                await self._create_first_root()
            except (NoLeader, OutcomeUnknown):
                raise
            except RequestFailed as error:
                self._log.error(
                    "certificate authority not created, correct connect.ca_config on all servers and restart them",
                    extra=fields(error=error, retry_seconds=_RETRY_SETTINGS_SECONDS),
                )
                await asyncio.sleep(_RETRY_SETTINGS_SECONDS)
        while True:
            await self._remove_old_roots()
            if is_intermediate(_find_active(self._read()[1])):
                self._log.warning(_NO_OWN_ROOT)
            await asyncio.sleep(_PRUNE_INTERVAL_SECONDS)

    async def _wait_for_request(self) -> None:
        try:
            async with asyncio.timeout(_CREATION_DELAY_SECONDS):
                await self._requested.wait()
        except TimeoutError:
            pass

    async def _wait_for_servers(self) -> None:
        """Wait until all servers can read the commands of the authority."""
        clock = asyncio.get_running_loop().time
        warn_at = clock() + _WARN_AFTER_SECONDS
        while unprepared := self.find_unprepared():
            if clock() >= warn_at:
                warn_at += _WARN_AFTER_SECONDS * 60
                self._log.warning(
                    "no certificate authority can be created yet: upgrade these servers, or remove them",
                    extra=fields(servers=", ".join(unprepared)),
                )
            await asyncio.sleep(_RETRY_SECONDS)

    def find_unprepared(self) -> list[str]:
        """Return the names of the other servers whose version has no certificate authority."""
        servers = find_servers(self._members(), self._datacenter)
        others = (server for server in servers if server.id != self._replica.server_id and server.status != LEFT)
        return sorted(server.name for server in others if not server.connect_ca)

    async def _store_initial_settings(self) -> None:
        config = {**SHOWN_DEFAULTS, **self._config}
        cluster_id = str(config.pop(_CLUSTER_ID, "") or uuid.uuid4())
        has_key = bool(parse_settings(config).private_key)
        authority = schema.CaAuthority(
            cluster_id=cluster_id, provider=PROVIDER, config=without_private_key(config), has_configured_key=has_key
        )
        await self._propose(schema.CaChange(authority, [], 0))

    async def _create_first_root(self) -> None:
        async with self._change_lock:
            await self._replica.finish_entry()
            authority = self._read_settings()
            settings = parse_settings({**authority.config, PRIVATE_KEY: self._config.get(PRIVATE_KEY, "")})
            private_key, root = await self._create_root(settings, authority.cluster_id)
            authority = replace(authority, private_key=private_key, has_configured_key=bool(settings.private_key))
            await self._propose(schema.CaChange(authority, [root], authority.version))
        self._log.info(
            "certificate authority created", extra=fields(root=root.id, trust_domain=trust_domain(authority.cluster_id))
        )

    def _compare_with_file(self) -> None:
        """Warn if the settings in the file differ from those in use, because a change of the file has no effect."""
        authority = self._read_settings()
        if self.primary is not None and self._config.get(PRIVATE_KEY):
            self._log.warning("private_key and root_cert of connect.ca_config have no effect in a secondary datacenter")
        ignored = {_CLUSTER_ID, PRIVATE_KEY}
        differing = [name for name, value in self._config.items() if authority.config.get(name) != value]
        if differing := sorted(set(differing) - ignored):
            self._log.warning(
                'connect.ca_config was only used to create the certificate authority: use "PUT /v1/connect/ca/configuration" to '
                "change these settings",
                extra=fields(settings=", ".join(differing)),
            )

    async def _remove_old_roots(self) -> None:
        async with self._change_lock:
            await self._replica.finish_entry()
            authority, roots = self._read()
            remaining = without_unused(roots, _parse_stored(authority).leaf_ttl, time.time_ns())
            if len(remaining) < len(roots):
                await self._propose(schema.CaChange(authority, remaining, authority.version))
                self._log.info("old root certificates removed", extra=fields(count=len(roots) - len(remaining)))

    def _read_settings(self) -> schema.CaAuthority:
        authority = self._store.feature(MeshState).connect_ca.authority().value
        if authority is None:
            raise RequestFailed("cluster has no CA bootstrapped yet")
        return authority

    def _read(self) -> tuple[schema.CaAuthority, list[schema.CaRoot]]:
        return self._read_settings(), self._store.feature(MeshState).connect_ca.roots().value

    # --- Secondary datacenter -----------------------------------------------------------------------------------------

    async def _follow_roots(self, primary: PrimaryDatacenter, index: int) -> int:
        """Wait for roots after `index`, store them, and renew the intermediate if it is due. Return their index."""
        self._replica.hooks.require_capability(schema.INTERMEDIATES)
        remote = await primary.read(schema.CONNECT_CA_ROOTS, index)
        root = find_signer(remote.roots or ())
        if root is None:
            raise RequestFailed("the primary datacenter has no active root")
        async with self._change_lock:
            await self._replica.finish_entry()
            authority, rows = self._read()
            signer = find_signer(rows)
            if signer is not None and is_intermediate(signer):
                # Services must trust a new root even if it then refuses to sign.
                await self._store_signer(authority, signer, remote)
            if needs_intermediate(signer, root, time.time_ns()):
                await self._renew_intermediate(primary, remote)
        return remote.index

    async def _renew_intermediate(self, primary: PrimaryDatacenter, remote: schema.CaRoots) -> None:
        await self._replica.finish_entry()
        current, rows = self._read()
        root, previous = _find_active(remote.roots or ()), find_signer(rows)
        config = without_root(current.config)
        settings, certificates = parse_settings(config), await load_certificates()
        key = await asyncio.to_thread(certificates.create_key, settings.key_type, settings.key_bits)
        csr = await asyncio.to_thread(certificates.create_intermediate_request, key, remote.trust_domain)
        certificate = await primary.call(schema.CONNECT_CA_SIGN_INTERMEDIATE, schema.CaSignRequest(csr=csr))
        cross_signed = root.intermediate_certs or []
        if previous is not None and not is_intermediate(previous):
            # For a moment, some services still trust only the former root of this datacenter.
            cross_signed = [await self._cross_sign(root, previous, current)]
        signer = await asyncio.to_thread(certificates.describe_intermediate, certificate, key, root, cross_signed)
        cluster_id = cluster_id_of(remote.trust_domain)
        authority = replace(current, cluster_id=cluster_id, config=config, private_key=key, has_configured_key=False)
        await self._store_signer(authority, signer, remote)
        self._log.info(
            "intermediate certificate received from the primary datacenter",
            extra=fields(root=root.id, trust_domain=remote.trust_domain, valid_until=signer.not_after),
        )

    async def _store_signer(self, authority: schema.CaAuthority, signer: schema.CaRoot, remote: schema.CaRoots) -> None:
        await self._replica.finish_entry()
        rows, now = self._store.feature(MeshState).connect_ca.roots().value, time.time_ns()
        merged = without_unused(merge(rows, remote.roots or (), signer, now), _parse_stored(authority).leaf_ttl, now)
        if merged != rows:
            await self._propose(schema.CaChange(authority, merged, authority.version))

    # --- Settings and rotation ----------------------------------------------------------------------------------------

    async def configure(self, configuration: schema.CaConfiguration) -> None:
        """Replace the settings. If they result in a different root, rotate to it. Raises `RequestFailed`."""
        refuse_misplaced_key(configuration.provider, configuration.config or {})
        if configuration.provider != PROVIDER:
            raise InvalidRequest(f'could not initialize provider: unknown CA provider "{configuration.provider}"')
        async with self._change_lock:
            await self._replica.finish_entry()
            current, roots = self._read()
            config = dict(configuration.config or {})
            for name in [name for name in config if name.lower() == PRIVATE_KEY.lower()]:
                if config[name] == HIDDEN and current.has_configured_key:
                    config[name] = current.private_key
            settings = parse_settings(config)
            authority = replace(
                current,
                config=without_private_key(config),
                has_configured_key=bool(settings.private_key),
                force_without_cross_signing=configuration.force_without_cross_signing,
            )
            active = _find_active(roots)
            if await self._needs_new_root(settings, current, active):
                private_key, root = await self._create_root(settings, current.cluster_id)
                authority = replace(authority, private_key=private_key)
                roots = await self._rotate(roots, active, root, current)
            await self._propose(schema.CaChange(authority, roots, current.version))
            if (new := _find_active(roots)).id != active.id:
                self._log.info(
                    "root certificate replaced, agents renew their certificates", extra=fields(old=active.id, new=new.id)
                )
        if unknown := find_unknown(config):
            self._log.warning("unknown settings of the certificate authority stored", extra=fields(settings=", ".join(unknown)))

    async def _needs_new_root(self, settings: AuthoritySettings, current: schema.CaAuthority, active: schema.CaRoot) -> bool:
        if is_intermediate(active):
            if self.primary is not None and settings.private_key:
                raise InvalidSettings(f"a secondary datacenter has no root of its own: set PrivateKey in {self.primary.name}")
            return self.primary is None
        if not settings.private_key:
            return current.has_configured_key
        if not await asyncio.to_thread((await load_certificates()).is_same_key, settings.private_key, current.private_key):
            return True
        wanted, present = (remove_private_keys(pem).strip() for pem in (settings.root_cert, active.root_cert))
        return bool(settings.root_cert) and wanted != present

    async def _create_root(self, settings: AuthoritySettings, cluster_id: str) -> tuple[str, schema.CaRoot]:
        """Return the private key and the new root, created as far as the settings do not contain them."""
        serial = await self._propose(schema.CaSerial())
        certificates = await load_certificates()
        key = settings.private_key or await asyncio.to_thread(certificates.create_key, settings.key_type, settings.key_bits)
        if settings.root_cert:
            return key, await asyncio.to_thread(certificates.describe_root, settings.root_cert, key, cluster_id)
        lifetime = int(settings.root_ttl)
        return key, await asyncio.to_thread(certificates.create_root, key, cluster_id, serial, time.time_ns(), lifetime)

    async def _rotate(
        self, roots: list[schema.CaRoot], old: schema.CaRoot, new: schema.CaRoot, current: schema.CaAuthority
    ) -> list[schema.CaRoot]:
        """Return all roots with `new` as the active one. The old root signs it, so that clients accept both at any time."""
        if any(root.id == new.id for root in roots):
            raise InvalidSettings("this root certificate was used before: create a new one")
        # An intermediate cannot sign another authority.
        cross_signed = None if is_intermediate(old) else [await self._cross_sign(new, old, current)]
        return [*(retire(root, time.time_ns()) for root in roots), replace(new, intermediate_certs=cross_signed)]

    async def _cross_sign(self, new: schema.CaRoot, old: schema.CaRoot, current: schema.CaAuthority) -> str:
        serial = await self._propose(schema.CaSerial())
        cross_sign = (await load_certificates()).cross_sign
        return await asyncio.to_thread(cross_sign, new.root_cert, old.root_cert, current.private_key, serial, time.time_ns())

    # --- Signatures ---------------------------------------------------------------------------------------------------

    async def sign(self, request: "SigningRequest") -> schema.IssuedCertificate:
        """Sign a certificate for a checked request. Raises `CertificateRateExceeded`."""
        sign = (await load_certificates()).sign
        await self._replica.finish_entry()
        settings = _parse_stored(self._read_settings())
        async with self._signing_limit.acquire(settings.csr_max_per_second, settings.csr_max_concurrent):
            serial = await self._propose(schema.CaSerial())
            await self._replica.finish_entry()
            authority, roots = self._read()
            root, lifetime = _find_active(roots), int(settings.leaf_ttl)
            return await asyncio.to_thread(sign, request, root, authority.private_key, serial, time.time_ns(), lifetime)

    async def sign_intermediate(self, csr: str) -> str:
        """Return the certificate for the authority of a secondary datacenter. Raises `RequestFailed`."""
        sign = (await load_certificates()).sign_intermediate
        serial = await self._propose(schema.CaSerial())
        await self._replica.finish_entry()
        authority, roots = self._read()
        root = _find_active(roots)
        if is_intermediate(root):
            raise InvalidRequest(_NO_OWN_ROOT)
        lifetime = int(_parse_stored(authority).intermediate_ttl)
        return await asyncio.to_thread(sign, csr, root, authority, serial, time.time_ns(), lifetime)


def _find_active(roots: Iterable[schema.CaRoot]) -> schema.CaRoot:
    root = find_signer(roots)
    assert root is not None
    return root


def _parse_stored(authority: schema.CaAuthority) -> AuthoritySettings:
    """Return the settings in use. The key is stored apart from them, but a `RootCert` is valid only together with it."""
    return parse_settings({**authority.config, PRIVATE_KEY: authority.private_key})


async def load_certificates() -> ModuleType:
    """Return the module `ca.certificates`. Call its functions in a thread."""
    return await load_module("discovery.features.mesh.ca.certificates")
