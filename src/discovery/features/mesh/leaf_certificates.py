"""Leaf certificates, with which the services on this agent prove their identity (`/v1/agent/connect/ca/leaf`).

The agent creates each private key itself and holds it only in memory. It sends a signing request to the servers. While clients
keep requesting a certificate, the agent renews it before it expires, and after a change of the root.

All instances of a service share its certificate, but each may have its own token, which is deleted when the instance ends. So the
rejection of one client's token must not affect the others.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from discovery.acl.identity import is_lasting_refusal
from discovery.base.bounded_map import BoundedMap
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.http.request.context import ApiServices
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.reads.read_cache import CachedReply, ReadCache
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import cancel_task, keep_running, load_module, report_failure, runtime, start_task
from discovery.telemetry import fields

from . import LEAF_EXPIRY, LEAF_OVERDUE
from .ca.identity import gateway_uri, service_uri
from .ca.renewal import ROTATION_SECONDS, choose_renewal_time
from .schema import CONNECT_CA_ROOTS, CONNECT_CA_SIGN, CaRoots, CaSignRequest, IssuedCertificate

_log = logging.getLogger("discovery.http")

_MAX_CERTIFICATES: Final = 8192
UNUSED_SECONDS: Final = 3 * 86400.0
"""Time without requests after which a certificate is no longer renewed: three days, as in Consul."""
_MAX_SLEEP_SECONDS: Final = 600.0
"""Maximum wait before the clock is read again, because the clock may have been set, or the machine suspended."""


class _Subject(NamedTuple):
    """Names in a certificate. Only ingress gateways have `dns_names`. The service None stands for a mesh gateway."""

    service: str | None
    dns_names: tuple[str, ...]


class _Entry:
    """Cached certificate of a service. `token` is from the latest request, and authorizes the next renewal if no client waits.

    `received_at` and `renew_at` are seconds since 1970. The other times are from the monotonic clock.
    """

    def __init__(self, certificate: IssuedCertificate, root_id: str, received_at: float, renew_at: float) -> None:
        self.certificate = certificate
        self.root_id = root_id
        self.received_at = received_at
        self.renew_at = renew_at
        self.issued_at = self.used_at = runtime.monotonic()
        self.token = ""
        self.waiting: dict[object, str] = {}
        """Tokens of the requests that wait for the next certificate."""
        self.changed = asyncio.Event()
        self.renewal: asyncio.Task[None] | None = None


class LeafCertificates:
    """Cache of leaf certificates that renews them in the background. `clock` returns seconds since 1970."""

    def __init__(
        self, delegate: Delegate, cache: ReadCache, datacenter: str, rng: random.Random, clock: Callable[[], float] = runtime.time
    ) -> None:
        self._delegate = delegate
        self._cache = cache
        self._datacenter = datacenter
        self._rng = rng
        self._clock = clock
        self._entries: BoundedMap[_Subject, _Entry] = BoundedMap(_MAX_CERTIFICATES)
        self._pending: dict[_Subject, asyncio.Task[_Entry]] = {}
        """Tasks that are creating a certificate that the cache does not have.

        Concurrent requests for the same names share one task.
        """

    async def get(
        self, service: str | None, token: str, *, min_index: int = 0, wait_seconds: float = 0.0, dns_names: tuple[str, ...] = ()
    ) -> CachedReply:
        """Return the certificate of a service, or for None that of a mesh gateway. Raises `DiscoveryError`.

        With `min_index`, wait for a newer one.
        """
        subject = _Subject(service, dns_names)
        entry = self._entries.get(subject)
        if entry is not None and entry.certificate.valid_before <= self._clock() * 1e9:
            # The entry stays until it is replaced, so that the metrics show it.
            entry = None
        is_new = entry is None
        if entry is None:
            entry = await self._create(subject, token)
        else:
            self._entries.touch(subject)
        entry.used_at = runtime.monotonic()
        entry.token = token
        if 0 < min_index >= entry.certificate.modify_index:
            await _wait_for_change(entry, token, wait_seconds)
            is_new = True
        return CachedReply(entry.certificate, None if is_new else int(runtime.monotonic() - entry.issued_at))

    def seconds_left(self) -> float:
        """Return the seconds until the next certificate expires, or 0 if there are no certificates."""
        return min((entry.certificate.valid_before / 1e9 - self._clock() for entry in self._entries.values()), default=0.0)

    def seconds_overdue(self) -> float:
        """Return the longest time for which a renewal has been due."""
        return max([0.0, *(self._clock() - entry.renew_at for entry in self._entries.values())])

    def close(self) -> None:
        """Remove all certificates and stop renewing them."""
        for task in self._pending.values():
            task.cancel()
        for subject, entry in list(self._entries.items()):
            self._remove(subject, entry)

    def _remove(self, subject: _Subject, entry: _Entry) -> None:
        if self._entries.get(subject) is entry:
            self._entries.pop(subject)
        cancel_task(entry.renewal)
        entry.changed.set()

    async def _create(self, subject: _Subject, token: str) -> _Entry:
        while (task := self._pending.get(subject)) is not None:
            # Unlike `await task`, this also yields if the task has ended, so that its callback can remove it.
            await asyncio.wait([task])
            error = task.exception()
            # The task has used the token of another request.
            if not (isinstance(error, DiscoveryError) and is_lasting_refusal(error)):
                return task.result()
        task = self._pending[subject] = start_task(self._create_entry(subject, token), expected=(DiscoveryError,))
        task.add_done_callback(lambda _: self._pending.pop(subject, None))
        return await asyncio.shield(task)

    async def _create_entry(self, subject: _Subject, token: str) -> _Entry:
        certificate, root_id = await self._issue(subject, token)
        entry = _Entry(certificate, root_id, self._clock(), choose_renewal_time(certificate, self._rng) / 1e9)
        entry.token = token
        if expired := self._entries.get(subject):
            self._remove(subject, expired)
        for evicted in self._entries.put(subject, entry):
            self._remove(subject, evicted)
        entry.renewal = start_task(keep_running(self._renew, subject, entry))
        return entry

    async def _issue(self, subject: _Subject, token: str) -> tuple[IssuedCertificate, str]:
        """Return a new certificate with its key, and the id of the root that was active just before it was signed."""
        roots = await self._read_roots()
        place = (roots.trust_domain, self._datacenter)
        uri = gateway_uri(*place) if subject.service is None else service_uri(*place, subject.service)
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca.certificates import create_signing_request

        csr, private_key = await asyncio.to_thread(create_signing_request, uri, subject.dns_names)
        request = CaSignRequest(datacenter=self._datacenter, token=token, csr=csr)
        certificate = await self._delegate.call(CONNECT_CA_SIGN, request)
        return msgspec.structs.replace(certificate, private_key_pem=private_key), roots.active_root_id

    async def _read_roots(self, min_index: int = 0, wait_seconds: float = 0.0) -> CaRoots:
        request = DCSpecificRequest(
            datacenter=self._datacenter, min_query_index=min_index, max_query_time=Nanoseconds(int(wait_seconds * 1e9))
        )
        reply: CaRoots = (await self._cache.get_refreshed(CONNECT_CA_ROOTS, request)).reply
        return reply

    # --- Renewal ------------------------------------------------------------------------------------------------------

    async def _renew(self, subject: _Subject, entry: _Entry) -> None:
        """Renew a certificate whenever it is due, until it is no longer used."""
        while runtime.monotonic() - entry.used_at < UNUSED_SECONDS:
            try:
                await self._wait_until_due(entry)
                certificate, entry.root_id = await self._issue_for_any_client(subject, entry)
            except Exception as error:
                if isinstance(error, DiscoveryError) and error.kind is ErrorKind.TOKEN_UNKNOWN and not entry.waiting:
                    # The last client has ended. A new one gets a new certificate.
                    break
                # If any error ended this task, the certificate would expire without a message.
                delay = self._rng.uniform(0, ROTATION_SECONDS)
                _log.warning(
                    "certificate not renewed, will retry",
                    extra=fields(service=subject.service or "mesh gateway", error=error, retry_seconds=round(delay, 1)),
                )
                if not isinstance(error, DiscoveryError):
                    report_failure("certificate not renewed", error)
                await asyncio.sleep(delay)
                continue
            entry.certificate = certificate
            entry.issued_at = runtime.monotonic()
            entry.received_at = self._clock()
            entry.renew_at = choose_renewal_time(certificate, self._rng) / 1e9
            entry.changed.set()
            entry.changed = asyncio.Event()
            if entry.renew_at <= self._clock():
                # With a wrong clock, or just before the CA expires, each new certificate is due at once.
                await asyncio.sleep(ROTATION_SECONDS)
        self._remove(subject, entry)

    async def _issue_for_any_client(self, subject: _Subject, entry: _Entry) -> tuple[IssuedCertificate, str]:
        """Return the result of `_issue` for the first token of the entry's clients that the servers accept."""
        *others, last = dict.fromkeys([*entry.waiting.values(), entry.token])
        for token in others:
            try:
                return await self._issue(subject, token)
            except DiscoveryError as error:
                if not is_lasting_refusal(error):
                    raise
        return await self._issue(subject, last)

    async def _wait_until_due(self, entry: _Entry) -> None:
        """Wait until the time of the renewal, or until a random moment after a change of the root."""
        roots = await self._read_roots()
        while roots.active_root_id == entry.root_id:
            if self._clock() < entry.received_at:
                # The clock was set back, so the certificate may not be valid yet.
                entry.renew_at = min(entry.renew_at, self._clock())
            remaining = entry.renew_at - self._clock()
            if remaining <= 0:
                return
            roots = await self._read_roots(roots.index, min(remaining, _MAX_SLEEP_SECONDS))
        if entry.renew_at > self._clock():
            await asyncio.sleep(self._rng.uniform(0, ROTATION_SECONDS))
            entry.renew_at = self._clock()


def create_leaf_certificates(api: ApiServices) -> LeafCertificates:
    """Create the certificates of an agent. Pass this function to `ApiServices.share`."""
    leaves = LeafCertificates(api.delegate, api.cache, api.agent.datacenter, runtime.current().rng)
    api.metrics.gauge(LEAF_EXPIRY).read = leaves.seconds_left
    api.metrics.gauge(LEAF_OVERDUE).read = leaves.seconds_overdue
    return leaves


async def _wait_for_change(entry: _Entry, token: str, wait_seconds: float) -> None:
    entry.waiting[request := object()] = token
    try:
        async with asyncio.timeout(wait_seconds):
            await entry.changed.wait()
    except TimeoutError:
        pass
    finally:
        del entry.waiting[request]
