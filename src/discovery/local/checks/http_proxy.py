"""Choice of the proxy for an HTTP request."""

import ipaddress
import os

from discovery.base.identifiers import parse_ip, split_host_port
from discovery.validation.check_targets import HttpError, Url, parse_url

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def find_proxy(url: Url) -> Url | None:
    """Return the proxy for `url`, or None for a direct connection. Raise `HttpError` if the proxy's address is invalid.

    The environment variables `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` decide, by the rules of Go's `httpproxy`.
    """
    variable = f"{url.scheme.upper()}_PROXY"
    proxy = _read_variable(variable)
    if not proxy:
        return None
    host = url.host.lower().removesuffix(".")
    try:
        address = parse_ip(host)
    except ValueError:
        address = None
    if f".{host}".endswith(".localhost") or (address is not None and (address.is_loopback or address.is_unspecified)):
        return None
    if any(_is_excluded(entry.strip(), host, address, url.port) for entry in _read_variable("NO_PROXY").lower().split(",")):
        return None
    try:
        return parse_url(proxy if "://" in proxy else f"http://{proxy}")
    except HttpError as error:
        raise HttpError(f"invalid proxy address in {variable}: {error}") from None


def _read_variable(name: str) -> str:
    return os.environ.get(name) or os.environ.get(name.lower(), "")


def _is_excluded(entry: str, host: str, address: _Address | None, port: int) -> bool:
    """Return whether an entry of `NO_PROXY` matches: `*`, a network, an address, `domain`, or `.domain` for subdomains only."""
    if entry == "*":
        return True
    try:
        entry, entry_port = split_host_port(entry, port)
    except ValueError:
        return False
    if not entry or entry_port != port:
        return False
    if address is not None:
        try:
            return address in ipaddress.ip_network(entry, strict=False)
        except ValueError:
            return False
    entry = entry.removeprefix("*").removesuffix(".") if entry.startswith("*.") else entry.removesuffix(".")
    return host.endswith(entry) if entry.startswith(".") else f".{host}".endswith(f".{entry}")
