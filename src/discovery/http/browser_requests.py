"""Protection from foreign web pages.

A browser lets any web page send requests to this API. A page can also let its own host name resolve to the address of this agent
(DNS rebinding), so that the request looks like one of the same origin. Browsers state the origin of the page in the header
`Origin` of each write. Other clients do not send it, so they are not affected.

The browser hides the response to a read from a page of another origin, but not from a rebound one. Such a read has no `Origin`,
and without TLS no `Sec-Fetch-Site` either. So its other headers reveal it (`request/browsers.py`), and its `Host` decides.

Sources: Fetch standard, section "`Origin` header"; Fetch Metadata Request Headers.
"""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Final

from multidict import CIMultiDictProxy

from discovery.base.identifiers import split_host_port

_ORIGIN: Final = re.compile(r"(https?)://([^/?#@\s]+)")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_OWN_SITE: Final = frozenset({"same-origin", "none"})
"""Values of `Sec-Fetch-Site` for requests of pages of the same origin, and for those that the user started."""
_ANY: Final = "*"


class BrowserRequests:
    """Policy that decides which web pages may send write requests, and which may read an open agent.

    Pages of the configured origins may write. So may this agent's own pages, if the browser reaches the agent by an IP address,
    `localhost`, its node name, or a name in one of its DNS domains. Under any other name they need a valid token, which a foreign
    page does not have.
    """

    def __init__(
        self, allowed_origins: Iterable[str], response_headers: Mapping[str, str], *, node_name: str, dns_domains: Iterable[str]
    ) -> None:
        cors = [value for name, value in response_headers.items() if name.lower() == "access-control-allow-origin"]
        self._allowed_origins = frozenset(origin.lower().rstrip("/") for origin in (*allowed_origins, *cors))
        allowed = filter(None, map(_ORIGIN.fullmatch, self._allowed_origins))
        self._allowed_names = frozenset(_split_port(origin[2])[0] for origin in allowed)
        self._node_name = node_name.lower()
        self._domains = tuple("." + domain.lower().strip(".") for domain in (*dns_domains, "localhost") if domain.strip("."))

    def find_refusal(self, headers: CIMultiDictProxy[str], *, has_token: bool = False) -> str | None:
        """Return the error text if a browser sent a write with these headers for a foreign web page, else None.

        `has_token` tells that a header has a valid token, which is neither the anonymous token nor the agent's default one.
        """
        origin = headers.get("Origin", "").lower()
        if _ANY in self._allowed_origins or (origin and origin in self._allowed_origins):
            return None
        host = headers.get("Host", "").lower()
        if not _OWN_SITE.issuperset(headers.getall("Sec-Fetch-Site", ())) or (origin and not _is_origin_of(origin, host)):
            return (
                f"Web pages of the origin {origin or 'in this request'} must not change data. "
                "To allow it, add the origin to http_config.allowed_origins on this agent."
            )
        if not (has_token and origin) and not self._is_own_name(_split_port(host)[0]):
            return (
                f"Web pages must not change data through the host name {host}, which is not a name of this agent. "
                "Send a valid ACL token, use the IP address of the agent, or add the origin of the page to "
                "http_config.allowed_origins on this agent."
            )
        return None

    def find_read_refusal(self, headers: CIMultiDictProxy[str], *, has_token: bool = False) -> str | None:
        """Return the error text if a browser sent a read under a host name that may be rebound, else None."""
        host = headers.get("Host", "").lower()
        name = _split_port(host)[0]
        if has_token or not host or name in self._allowed_names or self._is_own_name(name):
            return None
        if not self._allowed_origins.isdisjoint((_ANY, headers.get("Origin", _ANY).lower())):
            return None
        return (
            f"Web pages must not read data through the host name {host}, which is not a name of this agent. "
            f'Use the IP address of the agent, send a valid ACL token, or add "http://{host}" or "https://{host}" to '
            "http_config.allowed_origins on this agent."
        )

    def _is_own_name(self, name: str) -> bool:
        if name in ("localhost", self._node_name) or name.endswith(self._domains):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def _is_origin_of(origin: str, host: str) -> bool:
    """Return whether a page of `origin` has the same host and port as the `Host` header."""
    parts = _ORIGIN.fullmatch(origin)
    if parts is None:
        return False
    scheme, authority = parts.groups()
    return _split_port(authority, _DEFAULT_PORTS[scheme]) == _split_port(host, _DEFAULT_PORTS[scheme])


def _split_port(authority: str, default_port: int = 0) -> tuple[str, int]:
    try:
        return split_host_port(authority, default_port)
    except ValueError:
        return authority, default_port
