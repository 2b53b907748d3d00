"""Rules that the store of release 0.4.0 checks when it applies a change of a config entry."""

from typing import Final

import msgspec

from discovery.model.config_entries import CHAIN_KINDS, HTTP_PROTOCOLS, SERVICE_INTENTIONS, WILDCARD, find_protocol
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_rules import INGRESS_GATEWAY, TERMINATING_GATEWAY
from discovery.state.config_entries import SERVICE_DEFAULTS, list_linked_services

from .chain_check import ChainChecker
from .chain_compiler import related_services
from .chains import Chains

_JWT_PROVIDER: Final = "jwt-provider"


class CheckedEntries:
    """Writes of config entries with these rules."""

    def __init__(self, chains: Chains) -> None:
        self.table, self.find = chains.entries.table, chains.entries.find
        self._chains = chains

    def apply(self, request: ConfigEntryRequest) -> bool:
        key = (request.kind, fold(request.name))
        existed = key in self.table.rows
        is_applied = self._chains.entries.apply(request)
        if is_applied and (existed or key in self.table.rows):
            self._validate(key, request.datacenter)
        return is_applied

    def _validate(self, key: tuple[str, str], datacenter: str) -> None:
        """Refuse a change that leaves contradictory or malformed entries. The caller undoes the change."""
        try:
            self._validate_chains(key, datacenter)
            self._validate_gateway(key)
            self._validate_intentions(key)
        except (AttributeError, KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
            # The leader validates entries before it writes them to the log. A malformed one must still not stop the servers.
            raise InvalidRequest(f"malformed configuration entry: {error!r}") from None

    def _validate_chains(self, key: tuple[str, str], datacenter: str) -> None:
        """Refuse a change after which the chain of a service is invalid."""
        if key[0] in CHAIN_KINDS and key in self.table.rows:
            related_services(self.table.rows[key])
        checker = ChainChecker(self.find, datacenter)
        for service in self._chains.list_validated_chains(*key):
            checker.validate(service)

    def _validate_gateway(self, key: tuple[str, str]) -> None:
        """Refuse an ingress gateway if a listener has a different protocol than one of its services.

        This is checked only when the gateway is written, not when a service changes its protocol later.
        """
        gateway = self.table.rows.get(key)
        if gateway is None or key[0] not in (INGRESS_GATEWAY, TERMINATING_GATEWAY) or not list(list_linked_services(gateway)):
            return
        for listener in gateway.get("Listeners") or ():
            for service in (service["Name"] for service in listener.get("Services") or ()):
                protocol = find_protocol(self.find, service)
                if service != WILDCARD and protocol != listener["Protocol"]:
                    raise InvalidRequest(
                        f'service "{service}" has protocol "{protocol}", which does not match defined listener protocol '
                        f'"{listener["Protocol"]}"'
                    )

    def _validate_intentions(self, key: tuple[str, str]) -> None:
        """Refuse a change that leaves invalid intentions.

        Intentions with `Permissions` need a service with an HTTP protocol, and each JWT provider that they name must exist.
        """
        kind, name = key
        names = [name] if kind in (SERVICE_INTENTIONS, SERVICE_DEFAULTS) else []
        if kind in ("proxy-defaults", _JWT_PROVIDER):
            names = sorted(other for other_kind, other in self.table.rows if other_kind == SERVICE_INTENTIONS)
        for service in names:
            entry = self.find(SERVICE_INTENTIONS, service) or {}
            permissions = [permission for source in entry.get("Sources") or () for permission in source.get("Permissions") or ()]
            if permissions and (protocol := find_protocol(self.find, service)) not in HTTP_PROTOCOLS:
                raise InvalidRequest(
                    f'service "{service}" has protocol "{protocol}", which is incompatible with L7 intentions permissions'
                )
            for part in (entry, *permissions):
                for provider in (part.get("JWT") or {}).get("Providers") or ():
                    if self.find(_JWT_PROVIDER, provider["Name"]) is None:
                        raise InvalidRequest(
                            f'the intentions of "{service}" require the jwt-provider "{provider["Name"]}" to exist'
                        )
