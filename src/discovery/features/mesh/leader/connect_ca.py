"""The mesh CA, which runs on the leader: its creation, its settings, the rotation of its root, and signing.

Its state is in the log, so every later leader can continue. It has three forms:

- In the primary datacenter, the built-in CA has a root certificate, and signs with the root's key.
- A secondary datacenter has no root of its own. It signs with an *intermediate* certificate, which the primary datacenter signs.
- With the provider `vault`, the keys are in Vault (`vault.py`), and the log has only the settings and the certificates.

A *rotation* replaces the root. Proxies learn of it at different times, and must accept each other meanwhile. For example:

1. An operator changes the key type. The leader creates a new root.
2. The old root *cross-signs* the new one: it signs a certificate for the new root's key. New leaf certificates include that
   certificate, so a proxy that still trusts only the old root accepts them.
3. The old root stays in the list of roots, so the old leaf certificates remain valid while agents renew them.
4. After twice the lifetime of a leaf certificate, the leader removes the old root.

Work with keys runs in threads. The package `cryptography` is slow to import, so it is loaded at its first use.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from discovery.base.errors import CertificateRateExceeded, InvalidRequest, NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.redaction import HIDDEN, remove_private_keys
from discovery.features.mesh import schema
from discovery.features.mesh.ca.identity import cluster_id_of, trust_domain
from discovery.features.mesh.ca.roots import (
    find_signer,
    is_intermediate,
    merge,
    needs_intermediate,
    renewal_time,
    retire,
    to_public,
    without_unused,
)
from discovery.features.mesh.ca.settings import (
    PRIVATE_KEY,
    PROVIDERS,
    SHOWN_DEFAULTS,
    VAULT,
    CaSettings,
    InvalidSettings,
    VaultRefused,
    describe_missing_hvac,
    find_long_durations,
    find_unknown,
    parse_settings,
    refuse_misplaced_key,
    without_private_key,
    without_root,
)
from discovery.features.mesh.state import State as MeshState
from discovery.model.query_results import QueryResult
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.tasks import load_module, runtime
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .primary import PrimaryDatacenter

if TYPE_CHECKING:
    from discovery.features.mesh.ca.certificates import SigningRequest

    from .vault import Vault

_limited_log = RateLimitedLog(logging.getLogger(__name__))
_CREATION_DELAY_SECONDS: Final = 0.5
"""Delay between an election and the creation of the first root, so that it does not slow the start. A request ends the delay."""
_RETRY_SECONDS: Final = 0.1
_RETRY_SETTINGS_SECONDS: Final = 60.0
_WARN_AFTER_SECONDS: Final = 60.0
_PRUNE_INTERVAL_SECONDS: Final = 3600.0
_VAULT_CHECK_SECONDS: Final = 600.0
_VAULT_RETRY_SECONDS: Final = 2.0
_VAULT_SIGN_SECONDS: Final = 7.0
"""Maximum time for Vault to sign a certificate. It is below the 10 seconds that a client agent waits for its own certificate."""
_CLUSTER_ID: Final = "ClusterID"
_NO_OWN_ROOT: Final = (
    "this datacenter has only an intermediate certificate: correct primary_datacenter, or create a root with "
    '"PUT /v1/connect/ca/configuration" in the primary datacenter'
)
_MAX_DELAY_SECONDS: Final = 0.5
"""Maximum time for which `SigningLimit` delays a request. A request that would wait longer is rejected."""


class SigningLimit:
    """Limit for signing, so that the renewals after a rotation do not take all the leader's CPU time."""

    def __init__(self) -> None:
        self._next_start = 0.0
        self._running = 0
        self._finished = asyncio.Condition()

    @asynccontextmanager
    async def acquire(self, max_per_second: float, max_concurrent: int) -> AsyncIterator[None]:
        """Wait until the next signature may start. Raises `CertificateRateExceeded`.

        A limit of 0 means no limit. `max_concurrent` applies only if `max_per_second` is 0.
        """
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


class MeshCa:
    """Operations of the CA on the leader.

    `provider` and `config` are the initial settings from the configuration file, with the names of the HTTP API. `primary` is
    None in the primary datacenter.
    """

    def __init__(
        self, server: ServerContext, provider: str, config: Mapping[str, Any], primary: PrimaryDatacenter | None
    ) -> None:
        self._provider = provider
        self._config = config
        self._reader = server.reader
        self.primary = primary
        self._propose = server.propose
        self._log = server.log
        self._requested = asyncio.Event()
        """Set when a request needs a root, which is then created at once."""
        self._change_lock = asyncio.Lock()
        self._signing_limit = SigningLimit()
        self._blocking_queries = server.blocking_queries
        self._vault: Vault | None = None
        self._check_requested = asyncio.Event()
        """Set when the mounts in Vault may need a repair."""
        self.failure: RequestFailed | None = None
        """Error of this leader's last attempt to set up the CA, for example in Vault, or None if it succeeded."""
        self._warn_at: dict[str, float] = {}
        self._replication = (
            None
            if primary is None
            else primary.add_replication(
                "roots",
                partial(primary.read, schema.CONNECT_CA_ROOTS),
                partial(self._store_roots, primary),
                "CA not updated from the primary datacenter, will retry: it must be reachable "
                "and have Connect enabled, and the replication token needs operator:write",
            )
        )

    def request_creation(self) -> None:
        """Create the first root now, if there is none."""
        self._requested.set()

    # --- Task of the leader -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Store the settings at once, and create the first root soon. Then remove old roots, until cancelled.

        In a secondary datacenter, follow the roots of the primary one instead.
        """
        try:
            await self._run()
        finally:
            self.failure = None

    async def _run(self) -> None:
        while await self._reader.read(self._needs_initial_settings):
            if await self._attempt(self._store_initial_settings):
                break
        self._compare_with_file(await self._reader.read(_read_settings))
        if self._replication is not None:
            await self._replication.run()
        while await self._reader.read(_needs_first_root):
            await self._wait_for_request()
            try:
                await self._create_first_root()
            except NoLeader, OutcomeUnknown:
                raise
            except RequestFailed as error:
                self._log.error(
                    "CA not created, correct connect.ca_config on all servers and restart them",
                    extra=fields(error=error, retry_seconds=_RETRY_SETTINGS_SECONDS),
                )
                await asyncio.sleep(_RETRY_SETTINGS_SECONDS)
        while True:
            self._check_requested.clear()
            await self._remove_old_roots()
            seconds = _PRUNE_INTERVAL_SECONDS
            ca, roots = await self._reader.read(_read_ca)
            if ca.provider == VAULT:
                # The intermediate may become due during the check.
                started = runtime.time_ns()
                if not await self._attempt(self._check_vault):
                    continue
                _, roots = await self._reader.read(_read_ca)
                due = (renewal_time(_find_active(roots)) - started) / 1e9
                seconds = due + 1 if 0 < due < _VAULT_CHECK_SECONDS else _VAULT_CHECK_SECONDS
            elif is_intermediate(_find_active(roots)):
                self._log.warning(_NO_OWN_ROOT)
            self.failure = None
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._check_requested.wait()

    def _needs_initial_settings(self, store: StateStore) -> bool:
        """Return whether the settings of the configuration file must be stored.

        Usually they are stored only once. With Vault, the file also replaces them until there is a root, so that an operator can
        correct a wrong address or token there.
        """
        stored = read_ca(store).value
        if stored is None:
            return True
        is_changed = (stored.provider, stored.config) != (self._provider, self._build_initial_config())
        return VAULT in (stored.provider, self._provider) and is_changed and not read_roots(store).value

    def _build_initial_config(self) -> dict[str, Any]:
        return {
            name: value for name, value in without_private_key({**SHOWN_DEFAULTS, **self._config}).items() if name != _CLUSTER_ID
        }

    async def _attempt(self, work: Callable[[], Awaitable[None]]) -> bool:
        """Run `work`, and return whether it has succeeded. After a failure, log the reason and pause."""
        try:
            await work()
        except RequestFailed as error:
            self.failure = error
            self._warn("CA not set up, will retry", error)
            await asyncio.sleep(_VAULT_RETRY_SECONDS)
            return False
        self.failure = None
        return True

    def _warn(self, text: str, error: RequestFailed) -> None:
        if runtime.monotonic() >= self._warn_at.get(text, 0.0):
            self._warn_at[text] = runtime.monotonic() + _WARN_AFTER_SECONDS
            self._log.warning(text, extra=fields(error=error, retry_seconds=_VAULT_RETRY_SECONDS))

    async def _wait_for_request(self) -> None:
        try:
            async with asyncio.timeout(_CREATION_DELAY_SECONDS):
                await self._requested.wait()
        except TimeoutError:
            pass

    async def _store_initial_settings(self) -> None:
        stored = (await self._reader.read(read_ca)).value
        ca = schema.StoredCa(
            cluster_id=str(self._config.get(_CLUSTER_ID) or (stored.cluster_id if stored else runtime.create_uuid())),
            provider=self._provider,
            config=self._build_initial_config(),
            has_configured_key=bool(parse_settings(self._config).private_key),
            version=stored.version if stored else 0,
        )
        await self._store_change(ca, [])

    async def _create_first_root(self) -> None:
        async with self._change_lock:
            ca = await self._reader.read(_read_settings)
            settings = parse_settings({**ca.config, PRIVATE_KEY: self._config.get(PRIVATE_KEY, "")})
            private_key, root = await self._create_root(settings, ca.cluster_id)
            ca = replace(ca, private_key=private_key, has_configured_key=bool(settings.private_key))
            await self._propose(schema.CaChange(ca, [root], ca.version))
        self._log.info("CA created", extra=fields(root=root.id, trust_domain=trust_domain(ca.cluster_id)))

    def _compare_with_file(self, ca: schema.StoredCa) -> None:
        """Warn if the settings in the file differ from those in use, because a change of the file has no effect."""
        if self.primary is not None and self._config.get(PRIVATE_KEY):
            self._log.warning("private_key and root_cert of connect.ca_config have no effect in a secondary datacenter")
        ignored = {_CLUSTER_ID, PRIVATE_KEY}
        differing = [name for name, value in self._config.items() if ca.config.get(name) != value]
        if self._provider == VAULT != ca.provider:
            differing.append("Provider")
        if differing := sorted(set(differing) - ignored):
            self._log.warning(
                'connect.ca_config was only used to create the CA: use "PUT /v1/connect/ca/configuration" to '
                "change these settings",
                extra=fields(settings=", ".join(differing)),
            )

    async def _remove_old_roots(self) -> None:
        async with self._change_lock:
            ca, roots = await self._reader.read(_read_ca)
            remaining = without_unused(roots, _parse_stored(ca).leaf_ttl, runtime.time_ns())
            if len(remaining) < len(roots):
                await self._store_change(ca, remaining)
                self._log.info("old root certificates removed", extra=fields(count=len(roots) - len(remaining)))

    async def _store_change(self, ca: schema.StoredCa, roots: list[schema.CaRoot]) -> None:
        """Store new settings and roots. The command fails unless the stored CA still has `ca.version`."""
        command = schema.VaultCaChange if ca.provider == VAULT else schema.CaChange
        await self._propose(command(ca, roots, ca.version))

    # --- Vault --------------------------------------------------------------------------------------------------------

    async def _connect(self, ca: schema.StoredCa) -> Vault:
        """Return the client for these settings. Raises `VaultRefused` if its library is missing."""
        settings = _parse_stored(ca)
        if self._vault is None or self._vault.settings != settings:
            try:
                await load_module("discovery.features.mesh.leader.vault")
                from discovery.features.mesh.leader.vault import Vault
            except ModuleNotFoundError:
                raise VaultRefused(describe_missing_hvac()) from None
            self._vault = Vault(settings)
        return self._vault

    async def renew_vault_token(self) -> None:
        """Renew the token of the current settings, until cancelled."""
        while True:
            found = await self._reader.read(read_ca)
            seconds = _PRUNE_INTERVAL_SECONDS
            if found.value is not None and found.value.provider == VAULT:
                try:
                    vault = await self._connect(found.value)
                    seconds = await vault.run(vault.renew_token)
                except RequestFailed as error:
                    seconds = _VAULT_RETRY_SECONDS
                    self._warn("token of Vault not renewed, will retry: if it has expired, set a new one with set-config", error)
            await self._blocking_queries.run(read_ca, max(found.index, 1), seconds)

    async def _check_vault(self) -> None:
        """Create what is missing in Vault, renew the intermediate if it is due, and store the certificates."""
        async with self._change_lock:
            ca, rows = await self._reader.read(_read_ca)
            if ca.provider == VAULT and (changed := await self._open_vault(ca, ca, rows)) != rows:
                await self._store_change(ca, changed)
                signer = _find_active(changed)
                self._log.info("certificates of Vault stored", extra=fields(signer=signer.id, valid_until=signer.not_after))

    async def _open_vault(self, ca: schema.StoredCa, current: schema.StoredCa, rows: list[schema.CaRoot]) -> list[schema.CaRoot]:
        """Set up the Vault of the settings `ca` in a primary datacenter, and return the certificate rows to store.

        `current` and `rows` are the stored settings and rows. If the new settings have a different root, the old root cross-signs
        it.
        """
        vault = await self._connect(ca)
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca import certificates

        root = await vault.run(vault.open_root, ca.cluster_id)
        old = find_signer(to_public(rows))
        cross_signed = []
        if old is not None and old.id == root.id:
            root = replace(next(row for row in rows if row.id == root.id), root_cert=root.root_cert)
            cross_signed = await asyncio.to_thread(certificates.select_cross_signed, old)
        elif old is not None and ca is current:
            self._log.warning("root in Vault was replaced: connections may fail until all agents have new certificates")
        elif old is not None:
            cross_signed = await self._cross_sign(root, _find_active(rows), current, ca.force_without_cross_signing)
        signer = await vault.run(vault.open_intermediate, root, cross_signed, ca.cluster_id)
        signer = next((row for row in rows if row.active and row.root_cert == signer.root_cert), signer)
        return merge(rows, [root], signer, runtime.time_ns())

    async def _sign_with_vault(self, request: SigningRequest, index: int) -> schema.IssuedCertificate:
        ca, rows = await self._reader.read(_read_ca)
        vault = await self._connect(ca)
        return await vault.run(vault.sign, request, to_public(rows), _find_active(rows), index, seconds=_VAULT_SIGN_SECONDS)

    async def _wait_for_repair(self) -> None:
        """Request a check of Vault, and wait for it or for a change that is in progress."""
        self._check_requested.set()
        await asyncio.sleep(_RETRY_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout(_VAULT_SIGN_SECONDS), self._change_lock:
                pass

    # --- Secondary datacenter -----------------------------------------------------------------------------------------

    async def _store_roots(self, primary: PrimaryDatacenter, remote: schema.CaRoots) -> None:
        """Store the primary datacenter's roots, and renew this datacenter's intermediate if it is due."""
        root = find_signer(remote.roots or ())
        if root is None:
            raise RequestFailed("the primary datacenter has no active root")
        async with self._change_lock:
            ca, rows = await self._reader.read(_read_ca)
            signer = find_signer(rows)
            if signer is not None and is_intermediate(signer):
                # Services must trust a new root even if it then refuses to sign.
                await self._store_signer(ca, signer, remote)
            is_due = needs_intermediate(signer, root, runtime.time_ns())
            if not is_due and ca.provider == VAULT:
                vault = await self._connect(ca)
                found = await vault.run(vault.find_intermediate, root, ())
                is_due = found is None or signer is None or found.root_cert != signer.root_cert
            if is_due:
                await self._renew_intermediate(primary, remote, await self._reader.read(_read_settings))

    async def _renew_intermediate(self, primary: PrimaryDatacenter, remote: schema.CaRoots, wanted: schema.StoredCa) -> None:
        """Request a new intermediate from the primary datacenter, and store it together with the settings `wanted`."""
        current, rows = await self._reader.read(_read_ca)
        root = _find_active(remote.roots or ())
        previous = find_signer(rows)
        config = without_root(wanted.config)
        cluster_id = cluster_id_of(remote.trust_domain)
        settings = parse_settings(config)
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca import certificates

        cross_signed = await asyncio.to_thread(certificates.select_cross_signed, root)
        if previous is not None and not is_intermediate(previous) and previous.id != root.id:
            # For a moment, some services still trust only the former root of this datacenter.
            cross_signed = await self._cross_sign(root, previous, current, is_optional=True)
        vault = await self._connect(wanted) if wanted.provider == VAULT else None
        key = ""
        key_id = ""
        if vault is not None:
            await vault.run(vault.find_intermediate, root, ())
            csr, key_id = await vault.run(vault.create_request, "sec", cluster_id)
        else:
            key = await asyncio.to_thread(certificates.create_key, settings.key_type, settings.key_bits)
            csr = await asyncio.to_thread(certificates.create_intermediate_request, key, remote.trust_domain)
        certificate = await primary.call(schema.CONNECT_CA_SIGN_INTERMEDIATE, schema.CaSignRequest(csr=csr))
        signer = await asyncio.to_thread(certificates.describe_intermediate, certificate, key, root, cross_signed)
        if vault is not None:
            await vault.run(vault.set_intermediate, certificate, key_id)
        ca = replace(wanted, cluster_id=cluster_id, config=config, private_key=key, has_configured_key=False)
        await self._store_signer(ca, signer, remote)
        self._log.info(
            "intermediate certificate received from the primary datacenter",
            extra=fields(root=root.id, trust_domain=remote.trust_domain, valid_until=signer.not_after),
        )

    async def _store_signer(self, ca: schema.StoredCa, signer: schema.CaRoot, remote: schema.CaRoots) -> None:
        rows = (await self._reader.read(read_roots)).value
        now = runtime.time_ns()
        merged = without_unused(merge(rows, remote.roots or (), signer, now), _parse_stored(ca).leaf_ttl, now)
        if merged != rows:
            await self._store_change(ca, merged)

    # --- Settings and rotation ----------------------------------------------------------------------------------------

    async def configure(self, configuration: schema.CaConfiguration) -> None:
        """Replace the settings. If they result in a different root, rotate to it. Raises `RequestFailed`."""
        refuse_misplaced_key(configuration.provider, configuration.config or {})
        if configuration.provider not in PROVIDERS:
            raise InvalidRequest(f'could not initialize provider: unknown CA provider "{configuration.provider}"')
        async with self._change_lock:
            current, roots = await self._reader.read(_read_ca)
            config = dict(configuration.config or {})
            for name in [name for name in config if name.lower() == PRIVATE_KEY.lower()]:
                if config[name] == HIDDEN and current.has_configured_key:
                    config[name] = current.private_key
            settings = parse_settings(config, configuration.provider)
            ca = replace(
                current,
                provider=configuration.provider,
                config=without_private_key(config),
                has_configured_key=bool(settings.private_key),
                force_without_cross_signing=configuration.force_without_cross_signing,
            )
            if ca.provider == VAULT:
                ca = replace(ca, private_key="")
            try:
                await self._replace(ca, settings, current, roots)
            except VaultRefused as error:
                raise InvalidSettings(error.text) from None
            finally:
                if VAULT in (current.provider, ca.provider):
                    self._check_requested.set()
        if unknown := find_unknown(config, ca.provider):
            self._log.warning("unknown settings of the CA stored", extra=fields(settings=", ".join(unknown)))

    async def _replace(
        self, ca: schema.StoredCa, settings: CaSettings, current: schema.StoredCa, roots: list[schema.CaRoot]
    ) -> None:
        """Store new settings, with the certificates that they need."""
        old = find_signer(to_public(roots))
        if self.primary is not None and settings.private_key:
            raise InvalidSettings(f"a secondary datacenter has no root of its own: set PrivateKey in {self.primary.name}")
        if self.primary is not None and VAULT in (current.provider, ca.provider):
            remote = await self.primary.read(schema.CONNECT_CA_ROOTS)
            await self._renew_intermediate(self.primary, remote, ca)
            return
        if ca.provider == VAULT:
            roots = await self._open_vault(ca, current, roots)
        elif old is None or await self._needs_new_root(settings, current, _find_active(roots)):
            private_key, root = await self._create_root(settings, current.cluster_id)
            ca = replace(ca, private_key=private_key)
            roots = await self._rotate(roots, root, current, ca.force_without_cross_signing)
        await self._store_change(ca, roots)
        if old is not None and (new := _find_active(to_public(roots))).id != old.id:
            self._log.info("root certificate replaced, agents renew their certificates", extra=fields(old=old.id, new=new.id))

    async def _needs_new_root(self, settings: CaSettings, current: schema.StoredCa, active: schema.CaRoot) -> bool:
        if current.provider == VAULT:
            return True
        if is_intermediate(active):
            return self.primary is None
        if not settings.private_key:
            # The record of a root from an old release of Consul does not describe its key.
            present_key = (active.private_key_type or settings.key_type, active.private_key_bits or settings.key_bits)
            return current.has_configured_key or present_key != (settings.key_type, settings.key_bits)
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca.certificates import is_same_key

        if not await asyncio.to_thread(is_same_key, settings.private_key, current.private_key):
            return True
        wanted, present = (remove_private_keys(pem).strip() for pem in (settings.root_cert, active.root_cert))
        return bool(settings.root_cert) and wanted != present

    async def _create_root(self, settings: CaSettings, cluster_id: str) -> tuple[str, schema.CaRoot]:
        """Return a private key and a root for it. Each is taken from `settings` if it is there, and is created otherwise."""
        serial = await self._propose(schema.CaSerial())
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca import certificates

        key = settings.private_key or await asyncio.to_thread(certificates.create_key, settings.key_type, settings.key_bits)
        if settings.root_cert:
            return key, await asyncio.to_thread(certificates.describe_root, settings.root_cert, key, cluster_id)
        lifetime = int(settings.root_ttl)
        return key, await asyncio.to_thread(certificates.create_root, key, cluster_id, serial, runtime.time_ns(), lifetime)

    async def _rotate(
        self, roots: list[schema.CaRoot], new: schema.CaRoot, current: schema.StoredCa, is_forced: bool
    ) -> list[schema.CaRoot]:
        """Return all roots with `new` as the active one. The old root cross-signs it, so that proxies accept both at any time."""
        if any(root.id == new.id for root in roots):
            raise InvalidSettings("this root certificate was used before: create a new one")
        old = find_signer(roots)
        cross_signed = await self._cross_sign(new, old, current, is_forced) if old is not None else []
        return [*(retire(root, runtime.time_ns()) for root in roots), replace(new, intermediate_certs=cross_signed or None)]

    async def _cross_sign(self, new: schema.CaRoot, old: schema.CaRoot, current: schema.StoredCa, is_optional: bool) -> list[str]:
        """Let the current CA sign the key of `new`, and return a list with that certificate, or an empty list.

        `old` is the active row. An intermediate cannot sign a root. If Vault fails, raise `RequestFailed` unless `is_optional` is
        true.
        """
        if current.provider == VAULT:
            try:
                vault = await self._connect(current)
                return [await vault.run(vault.cross_sign, new.root_cert)]
            except RequestFailed as error:
                if not is_optional:
                    advice = "to rotate without the signature of the old root, set ForceWithoutCrossSigning"
                    raise RequestFailed(f"{error.text}; {advice}", status=503 if error.status == 503 else 400) from None
                self._log.warning("new root not signed by the old one, connections may fail", extra=fields(error=error))
                return []
        if is_intermediate(old):
            # An intermediate cannot sign another CA.
            return []
        serial = await self._propose(schema.CaSerial())
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca.certificates import cross_sign

        return [await asyncio.to_thread(cross_sign, new.root_cert, old.root_cert, current.private_key, serial, runtime.time_ns())]

    # --- Signatures ---------------------------------------------------------------------------------------------------

    async def sign(self, request: SigningRequest) -> schema.IssuedCertificate:
        """Sign a certificate for a checked request. Raises `CertificateRateExceeded`, and `RequestFailed` for Vault."""
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca.certificates import sign

        settings = _parse_stored(await self._reader.read(_read_settings))
        async with self._signing_limit.acquire(settings.csr_max_per_second, settings.csr_max_concurrent):
            serial = await self._propose(schema.CaSerial())
            if (await self._reader.read(_read_settings)).provider == VAULT:
                with suppress(VaultRefused):
                    return await self._sign_with_vault(request, serial)
                await self._wait_for_repair()
            ca, roots = await self._reader.read(_read_ca)
            if ca.provider == VAULT:
                return await self._sign_with_vault(request, serial)
            root = _find_active(roots)
            lifetime = int(settings.leaf_ttl)
            return await asyncio.to_thread(sign, request, root, ca.private_key, serial, runtime.time_ns(), lifetime)

    async def sign_intermediate(self, csr: str) -> str:
        """Return the certificate for the CA of a secondary datacenter. Raises `RequestFailed`."""
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca.certificates import sign_intermediate as sign

        serial = await self._propose(schema.CaSerial())
        ca, roots = await self._reader.read(_read_ca)
        if ca.provider == VAULT:
            vault = await self._connect(ca)
            return await vault.run(vault.sign_intermediate, csr, _find_active(to_public(roots)), ca.cluster_id)
        root = _find_active(roots)
        if is_intermediate(root):
            raise InvalidRequest(_NO_OWN_ROOT)
        lifetime = int(_parse_stored(ca).intermediate_ttl)
        return await asyncio.to_thread(sign, csr, root, ca, serial, runtime.time_ns(), lifetime)


def read_ca(store: StateStore) -> QueryResult[schema.StoredCa | None]:
    return store.feature(MeshState).connect_ca.ca()


def read_roots(store: StateStore) -> QueryResult[list[schema.CaRoot]]:
    return store.feature(MeshState).connect_ca.roots()


def _read_settings(store: StateStore) -> schema.StoredCa:
    ca = read_ca(store).value
    if ca is None:
        raise RequestFailed("cluster has no CA bootstrapped yet")
    if names := find_long_durations(ca.config):
        _limited_log.warning("CA has durations that are too long, uses the defaults; run connect ca set-config", names=names)
        return replace(ca, config={name: value for name, value in ca.config.items() if name not in names})
    return ca


def _read_ca(store: StateStore) -> tuple[schema.StoredCa, list[schema.CaRoot]]:
    return _read_settings(store), read_roots(store).value


def _needs_first_root(store: StateStore) -> bool:
    return _read_settings(store).provider != VAULT and not read_roots(store).value


def _find_active(roots: Iterable[schema.CaRoot]) -> schema.CaRoot:
    root = find_signer(roots)
    assert root is not None
    return root


def _parse_stored(ca: schema.StoredCa) -> CaSettings:
    """Return the settings in use. The key is stored apart from them, but a `RootCert` is valid only together with it."""
    return parse_settings({**ca.config, PRIVATE_KEY: ca.private_key}, ca.provider)
