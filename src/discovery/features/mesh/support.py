"""Consequences for one proxy of the settings that are accepted but not implemented (`validation/unsupported_fields.py`).

If such a setting would protect the service, the proxy is *closed*: it passes no traffic. Any other setting causes a warning.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from discovery.model.mesh.config_entries import SERVICE_DEFAULTS
from discovery.model.mesh.service_kinds import CONNECT_PROXY, GATEWAYS
from discovery.model.records import Proxy
from discovery.syntax.field_names import get_key
from discovery.validation.unsupported_fields import PROXY_WITHOUT_KIND, RAW_OVERRIDES, SERVICE, Effect, Finding, find_gaps


def find_kind_refusal(kind: str) -> str:
    """Return why Envoy cannot run a service of this kind, or an empty text if it can."""
    return "" if kind == CONNECT_PROXY or kind in GATEWAYS else "the service is not a proxy, use the ID of its sidecar"


def find_refusals(proxy: Proxy, defaults: Mapping[str, Any]) -> list[str]:
    """Return the reasons why a proxy must pass no traffic: the protections that it requests, but that are not implemented.

    `proxy` must already be merged with the config entries. `defaults` is the `service-defaults` entry of its service. It
    is needed because the merge does not include `RateLimits`.
    """
    findings = (*_find_gaps(proxy), *find_gaps(SERVICE_DEFAULTS, {"RateLimits": defaults.get("RateLimits")}))
    return [f"{field} is not supported, remove it" for field, gap in findings if gap.effect is Effect.CLOSES_PROXY]


def find_overrides(config: Mapping[str, Any] | None) -> Iterator[str]:
    """Yield an error for each setting of an upstream that replaces its listener or cluster."""
    return (f"{name} is not supported, remove it" for name in RAW_OVERRIDES if get_key(config or {}, name))


def find_ignored_settings(proxy: Proxy) -> list[str]:
    """Return a warning for each setting without effect."""
    return [str(each) for each in _find_gaps(proxy) if not each.is_protection]


def _find_gaps(proxy: Proxy) -> Iterator[Finding]:
    # The central configuration gives each proxy the keys for all kinds of proxies.
    return (each for each in find_gaps(SERVICE, {"Proxy": msgspec.to_builtins(proxy)}) if each.gap is not PROXY_WITHOUT_KIND)
