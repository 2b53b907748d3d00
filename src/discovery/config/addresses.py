"""Address keys: expansion of templates and validation of the addresses.

Source: Consul documentation (agent configuration: address keys and go-sockaddr templates).
"""

import ipaddress
from collections.abc import Callable
from functools import cache
from typing import Final

from .address_templates.expand import NoAddressError, TemplateError, expand, expand_addresses
from .address_templates.interfaces import InterfaceAddress, list_interfaces
from .cloud_join import is_cloud_join
from .decode import Settings
from .error_collector import ErrorCollector

UNIX_PREFIX: Final = "unix://"
ROUTE_TEMPLATE: Final = "{{ GetRouteIP }}"
"""Template for the address from which this machine reaches its servers (`daemon/route_address.py`)."""
_TEMPLATE_START: Final = "{{"


class AddressResolver:
    """Reader of the address keys in merged settings. It reports invalid values to `errors`.

    As in Consul, a template that finds no address gives an empty value, so that the key's default applies. This adds to
    `warnings`, as does a template that finds nothing next to other addresses. `route_ip` is that of `Sources`.
    """

    def __init__(
        self,
        settings: Settings,
        errors: ErrorCollector,
        interfaces: Callable[[], list[InterfaceAddress]] = list_interfaces,
        route_ip: str = "",
    ) -> None:
        self._settings = settings
        self._errors = errors
        self.interfaces = cache(interfaces)
        self._route_ip = route_ip
        self.route_ip_keys: set[str] = set()
        self.warnings: list[str] = []
        self._without_address: dict[str, str] = {}

    def require_address(self, key: str) -> None:
        """Report an error if the template of `key` has found no address. Use it if the default would expose a port."""
        if key in self._without_address:
            self._add_error(key, f" cannot be empty: {self._without_address[key]}")

    def resolve_words(self, key: str, default: str) -> list[str]:
        """Return the space-separated words of `key` after template expansion, without validation."""
        value = self._settings[key].value if key in self._settings else default
        assert isinstance(value, str)
        return self._expand(key, value).split()

    def resolve_address(self, key: str) -> str:
        """Return the single IP address of `key`, or an empty string if it is not set."""
        found = self.resolve_words(key, "")
        if not found:
            return ""
        if len(found) > 1:
            self._add_error(key, f": multiple addresses found: {' '.join(found)}")
        elif found[0].startswith(UNIX_PREFIX):
            self._add_error(key, " cannot be a unix socket")
        elif not is_ip(found[0]):
            self._add_error(key, f": invalid ip address: {found[0]}")
        else:
            return strip_brackets(found[0])
        return ""

    def resolve_addresses(self, key: str, default: tuple[str, ...], *, unix: bool = False) -> tuple[str, ...]:
        """Return all addresses of `key` in order and without duplicates. `unix` also allows paths of Unix sockets."""
        if key not in self._settings:
            return default
        found = []
        for text in self.resolve_words(key, ""):
            if text.startswith(UNIX_PREFIX):
                if unix:
                    found.append(text)
                else:
                    self._add_error(key, " cannot be a unix socket")
            elif is_ip(text):
                found.append(strip_brackets(text))
            else:
                self._add_error(key, f": invalid ip address: {text}")
        return tuple(dict.fromkeys(found))

    def resolve_hosts(self, key: str) -> tuple[str, ...]:
        """Return the hosts in the list `key`, with templates expanded.

        The result of a template is split at spaces. Other entries are kept whole, because a cloud auto-join entry contains
        spaces.
        """
        value = self._settings[key].value if key in self._settings else []
        assert isinstance(value, list)
        hosts: list[str] = []
        for text in value:
            if _TEMPLATE_START in text and not is_cloud_join(text):
                hosts += self._expand(key, text).split()
            elif text.strip():
                hosts.append(text.strip())
        return tuple(hosts)

    def _expand(self, key: str, text: str) -> str:
        if _TEMPLATE_START not in text:
            return text.strip()
        location = self._errors.describe_location(key)
        warnings: list[str] = []
        incomplete = f'{key}: a template in "{text}" finds no address, so only the other addresses are used{location}'
        try:
            result = expand_addresses(
                text, self.interfaces, {"GetRouteIP": lambda: self._get_route_ip(key)}, lambda: warnings.append(incomplete)
            )
        except NoAddressError as error:
            self._without_address[key] = str(error)
            self.warnings.append(f'{key}: "{text}" is ignored: {error}{location}')
        except (TemplateError, OSError) as error:
            self._add_error(key, f': error parsing "{text}": {error}')
        else:
            self.warnings += warnings
            return result
        return ""

    def _get_route_ip(self, key: str) -> str:
        self.route_ip_keys.add(key)
        return self._route_ip or expand("{{ or GetPrivateIP GetPublicIP `127.0.0.1` }}", self.interfaces)

    def _add_error(self, key: str, text: str) -> None:
        self._errors.add(key + text, key)


def is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(strip_brackets(text))
    except ValueError:
        return False
    return True


def strip_brackets(text: str) -> str:
    """Remove the brackets in which an IPv6 address may be written."""
    return text[1:-1] if text.startswith("[") and text.endswith("]") else text


def is_unspecified(address: str) -> bool:
    """Return whether `address` stands for all interfaces (`0.0.0.0` or `::`)."""
    return is_ip(address) and ipaddress.ip_address(strip_brackets(address)).is_unspecified
