"""Bootstrap configuration: the connection to the agent, the admin interface, and metrics."""

import json
import re
from collections.abc import Iterator, Mapping
from string import Template
from typing import Final, NamedTuple

from discovery.base.identifiers import split_host_port
from discovery.syntax.duration import Duration

from .clusters import build_static_cluster
from .listeners import build_chain, build_http_manager, build_listener
from .matchers import match_methods
from .routes import build_route_table
from .values import ALL_ADDRESSES, FROM_AGENT, LOOPBACK, Json, build_address, format_duration, omit_unset, pack

_AGENT_CLUSTER: Final = "local_agent"
_ADMIN_CLUSTER: Final = "self_admin"
_ADMIN_PATHS: Final = r"/(ready|stats|stats/prometheus|clusters|listeners|certs|memory)(\?.*)?"
"""The parts of the admin interface that change nothing and show no secret. Envoy compares the path with its query.

No address could protect the others. The owner of any service chooses where its checks, its sidecar and its terminating gateway
connect, and can name that address in many ways, also by a host name or a socket file.
"""
_CLUSTER_NAME: Final = r"^cluster\.({full_target}\.consul\.)"
_NAME_PARTS: Final = {
    "full_target": r"{target}\.{routing_type}\.{trust_domain}",
    "target": r"(?:{custom_hash}~)?(?:{service_subset}\.)?{service}\.{namespace}\.[^.]+",
}
"""Patterns of the labels of a cluster that are not one part of its name."""
_LOCAL_CLUSTER_NAME: Final = r"^cluster\.((?:[^.]+\.)?[^.]+\.[^.]+\.{partition}{datacenter}\.(?:internal|query)\.[^.]+\.consul\.)"
"""The name omits the default partition, so its label is empty, as in Consul."""
_PEER_CLUSTER_NAME: Final = r"^cluster\.([^.]+\.[^.]+\.{peer}\.external\.[^.]+\.consul\.)"
_LISTENER_NAMES: Final = (
    r"^(?:tcp|http)\.upstream(?:_peered)?\.({service}\.{namespace}\.)",
    r"^(?:tcp|http)\.upstream\.([^.]+\.[^.]+\.{partition}\.{datacenter}\.)",
    r"^(?:tcp|http)\.upstream_peered\.([^.]+\.[^.]+\.{peer}\.)",
)


class Bootstrap(NamedTuple):
    """Inputs of the bootstrap configuration. Addresses and `agent_tls` are in Envoy's format. `config` is `Proxy.Config`."""

    proxy_id: str
    service: str
    datacenter: str
    token: str
    agent_address: Json
    agent_tls: Json | None
    admin_address: Json
    admin_logs: list[Json]
    prometheus_path: str
    config: Json
    environment: Mapping[str, str]


def parse_address(text: str, default_host: str = LOOPBACK) -> Json:
    """Convert `[scheme://][host]:port` or `unix://path` to an address. Raises `ValueError`."""
    if text.startswith("unix://"):
        return {"pipe": {"path": text.removeprefix("unix://")}}
    return build_address(*split_address(text, default_host))


def split_address(text: str, default_host: str) -> tuple[str, int]:
    """Return the host and port of `[scheme://][host]:port`. Raises `ValueError`."""
    host, port = split_host_port(text.split("://")[-1].partition("/")[0])
    return LOOPBACK if host.lower() == "localhost" else host or default_host, port


def build_bootstrap(inputs: Bootstrap) -> Json:
    """Return the configuration. Raises `ValueError` for an invalid setting."""
    config = inputs.config
    if config.get("envoy_bootstrap_json_tpl"):
        raise ValueError("envoy_bootstrap_json_tpl is not supported, remove it and edit the output of -bootstrap")
    paths = [{"safe_regex": {"regex": _ADMIN_PATHS}}]
    interval = config.get("envoy_stats_flush_interval")
    return omit_unset(
        admin={"address": inputs.admin_address, "access_log": inputs.admin_logs, "allow_paths": paths},
        node={"id": inputs.proxy_id, "cluster": inputs.service, "metadata": {"namespace": "default", "partition": "default"}},
        layered_runtime={"layers": [{"name": "base", "static_layer": {"re2.max_program_size.error_level": 1048576}}]},
        static_resources=_build_static_resources(inputs),
        dynamic_resources=_build_dynamic_resources(inputs.token),
        stats_config=next(iter(_parse_objects(config, "envoy_stats_config_json")), None) or _build_stats_config(inputs),
        stats_sinks=[*_build_stats_sinks(inputs), *_parse_objects(config, "envoy_extra_stats_sinks_json")],
        stats_flush_interval=format_duration(Duration.parse(str(interval))) if interval else None,
        tracing=next(iter(_parse_objects(config, "envoy_tracing_json")), None),
    )


def _parse_objects(config: Json, name: str) -> list[Json]:
    """Parse a setting that contains JSON objects, separated by commas."""
    try:
        return list(json.loads(f"[{config.get(name) or ''}]"))
    except ValueError as error:
        raise ValueError(f"{name} is not valid JSON: {error}") from None


def _build_dynamic_resources(token: str) -> Json:
    source = {**FROM_AGENT, "initial_fetch_timeout": "0s"}
    # By default, Envoy waits up to 30 s before it connects to a restarted agent, and uses outdated intentions meanwhile.
    retries = {"retry_back_off": {"base_interval": "0.5s", "max_interval": "3s"}}
    service = {
        "envoy_grpc": {"cluster_name": _AGENT_CLUSTER, "retry_policy": retries},
        "initial_metadata": [{"key": "x-consul-token", "value": token}],
    }
    stream = {"api_type": "DELTA_GRPC", "transport_api_version": "V3", "set_node_on_first_message_only": True}
    return {"lds_config": source, "cds_config": source, "ads_config": {**stream, "grpc_services": [service]}}


def _build_static_resources(inputs: Bootstrap) -> Json:
    agent = build_static_cluster(_AGENT_CLUSTER, inputs.agent_address, "grpc") | omit_unset(transport_socket=inputs.agent_tls)
    listeners = list(_build_admin_listeners(inputs))
    clusters = [agent, build_static_cluster(_ADMIN_CLUSTER, inputs.admin_address)] if listeners else [agent]
    return {
        "clusters": clusters + _parse_objects(inputs.config, "envoy_extra_static_clusters_json"),
        "listeners": listeners + _parse_objects(inputs.config, "envoy_extra_static_listeners_json"),
    }


def _build_admin_listeners(inputs: Bootstrap) -> Iterator[Json]:
    """Yield the listeners that each publish one read-only part of the admin interface."""
    for name, stat_prefix, match, admin_path in (
        ("envoy_prometheus", "envoy_prometheus_metrics", {"path": inputs.prometheus_path}, "/stats/prometheus"),
        ("envoy_stats", "envoy_metrics", {"prefix": "/stats"}, "/stats"),
        ("envoy_ready", "envoy_ready", {"path": "/ready"}, "/ready"),
    ):
        if address := inputs.config.get(f"{name}_bind_addr"):
            route = {
                "match": {**match, "headers": [match_methods(["GET", "HEAD"])]},
                "route": {"cluster": _ADMIN_CLUSTER, "prefix_rewrite": admin_path},
            }
            manager = build_http_manager(stat_prefix, build_route_table(name, [route]), normalize_path=True)
            yield from build_listener(name, parse_address(str(address), ALL_ADDRESSES), [build_chain([manager])]).values()


def _build_stats_sinks(inputs: Bootstrap) -> Iterator[Json]:
    for setting, name, message in (("statsd", "statsd", "StatsdSink"), ("dogstatsd", "dog_statsd", "DogStatsdSink")):
        url = Template(str(inputs.config.get(f"envoy_{setting}_url") or "")).safe_substitute(inputs.environment)
        if url:
            sink = pack(f"config.metrics.v3.{message}", address=parse_address(url))
            yield {"name": f"envoy.stat_sinks.{name}", "typed_config": sink}


def _build_stats_config(inputs: Bootstrap) -> Json:
    source = {"service": inputs.service, "namespace": "default", "partition": "default", "datacenter": inputs.datacenter}
    fixed = {"local_cluster": inputs.service} | {f"consul.source.{name}": value for name, value in source.items() if value}
    configured = inputs.config.get("envoy_stats_tags") or []
    for tag in configured if isinstance(configured, list) else [configured]:
        name, _, value = str(tag).partition("=")
        fixed[name] = value or "1"
    tags = [{"tag_name": name, "fixed_value": value} for name, value in fixed.items()]
    tags += [
        *_extract_tags("consul.destination", _CLUSTER_NAME, _NAME_PARTS),
        *_extract_tags("consul.destination", _LOCAL_CLUSTER_NAME, {"partition": ""}),
        *_extract_tags("consul.destination", _PEER_CLUSTER_NAME, {}),
        *(tag for pattern in _LISTENER_NAMES for tag in _extract_tags("consul.upstream", pattern, {})),
    ]
    return {"use_all_default_tags": True, "stats_tags": tags}


def _extract_tags(prefix: str, pattern: str, parts: Mapping[str, str]) -> Iterator[Json]:
    """Yield a tag for each placeholder. Envoy removes the first group from the metric's name, and the second one is the value."""
    labels = re.findall(r"\{(\w+)\}", "".join((pattern, *parts.values())))

    def expand(text: str, captured: str) -> str:
        inner = {label: expand(parts.get(label, "[^.]+"), captured) for label in labels if f"{{{label}}}" in text}
        return text.format(**{label: f"({each})" if label == captured else each for label, each in inner.items()})

    for label in labels:
        yield {"tag_name": f"{prefix}.{label}", "regex": expand(pattern, label)}
