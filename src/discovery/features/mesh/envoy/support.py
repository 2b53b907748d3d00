"""Settings of proxies that can be stored, but are not implemented for Envoy. All arguments are as in the HTTP API."""

from collections.abc import Iterator
from typing import Final

from discovery.model.service_rules import GATEWAYS

from .inputs import SIDECAR
from .values import Json, get_setting

_OPTIONAL_EXTENSIONS: Final = ("builtin/aws/lambda", "builtin/otel-access-logging", "builtin/property-override")
"""Extensions that decide about no request. Any other one may refuse some, whether it is `Required` or not."""


def find_kind_refusal(kind: str) -> str:
    """Return why Envoy cannot run a service of this kind, or an empty text if it can."""
    return "" if kind == SIDECAR or kind in GATEWAYS else "the service is not a proxy, use the ID of its sidecar"


def find_refusals(settings: Json) -> Iterator[str]:
    """Yield the reasons why a proxy must pass no traffic: without these settings, it would protect less than requested.

    `settings` is the `Proxy` of a registration, or an entry with defaults.
    """
    for extension in settings.get("EnvoyExtensions") or ():
        if extension.get("Required") or extension.get("Name") not in _OPTIONAL_EXTENSIONS:
            yield f"the extension {extension.get('Name')} is not supported, remove it from EnvoyExtensions"
    if (settings.get("RateLimits") or {}).get("InstanceLevel"):
        yield "RateLimits are not supported, remove them from the service-defaults"
    yield from find_overrides(settings.get("Config"))


def find_overrides(config: Json | None) -> Iterator[str]:
    """Yield an error for each setting that replaces a listener or cluster. It may contain filters or TLS of its own."""
    for name in ("envoy_public_listener_json", "envoy_local_cluster_json", "envoy_listener_json", "envoy_cluster_json"):
        if get_setting(config, name):
            yield f"{name} is not supported, remove it"


def find_ignored_settings(proxy: Json) -> list[str]:
    """Return a warning for each setting without effect."""
    settings = {
        "EnvoyExtensions": proxy.get("EnvoyExtensions"),
        "AccessLogs": (proxy.get("AccessLogs") or {}).get("Enabled"),
        "Expose.Checks": (proxy.get("Expose") or {}).get("Checks"),
        "LocalServicePorts": proxy.get("LocalServicePorts"),
        'MutualTLSMode "permissive"': proxy.get("MutualTLSMode") == "permissive",
    }
    for name in ("envoy_listener_tracing_json", "envoy_dns_discovery_type", "envoy_gateway_remote_tcp_enable_keepalive"):
        settings[name] = get_setting(proxy.get("Config"), name)
    return [f"{name} has no effect" for name, value in settings.items() if value]
