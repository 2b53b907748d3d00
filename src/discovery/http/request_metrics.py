"""Metrics of API requests."""

from collections.abc import Mapping
from typing import Final, Protocol

from discovery.model.feature import Metric
from discovery.telemetry import ClientApi, Counter, Family, Gauge, Sample
from discovery.telemetry.metrics import SeesInstance, SeesService

_CATALOG_COUNTERS: Final = {
    "/v1/catalog/register": "catalog_register",
    "/v1/catalog/deregister": "catalog_deregister",
    "/v1/catalog/datacenters": "catalog_datacenters",
    "/v1/catalog/nodes": "catalog_nodes",
    "/v1/catalog/services": "catalog_services",
    "/v1/catalog/service/": "catalog_service_nodes",
    "/v1/catalog/node/": "catalog_node_services",
}


class Metrics(Protocol):
    """Metrics of the agent that the HTTP API records, and the two formats in which `/v1/agent/metrics` returns them all."""

    api_http: Family[Sample]
    """Request times by HTTP method and path."""
    client_api: dict[str, ClientApi]
    """Counters of Consul's catalog endpoints, by name."""
    client_http_exceeded: Counter
    """Number of connections refused because of `http_max_conns_per_client`."""
    health_service_panic: Family[Counter]
    """Lookups that returned unhealthy instances because of the panic threshold, by service."""

    def gauge(self, declaration: Metric) -> Gauge: ...
    def as_json(self, sees_service: SeesService | None) -> Mapping[str, object]: ...
    def as_prometheus(self, sees_service: SeesService | None) -> bytes: ...
    async def encode_service_health(self, sees_instance: SeesInstance) -> bytes: ...
    async def encode_caller_certificate(self, days_left: float) -> bytes: ...
    async def wait_for_window(self) -> None: ...


class RequestMetrics:
    """Finds the metrics of each route, and caches the time series."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._samples: dict[tuple[str, str], Sample] = {}

    def sample(self, method: str, path: str) -> Sample:
        """Return the time series of `method` requests to the route `path`."""
        sample = self._samples.get((method, path))
        if sample is None:
            label = path[1:].replace("/", "_")
            sample = self._samples[method, path] = self._metrics.api_http.of(method, label)
        return sample

    def count_catalog_request(self, path: str, status: int) -> None:
        """Count a request to one of Consul's catalog endpoints. Consul has no such counters for other routes."""
        name = _CATALOG_COUNTERS.get(path)
        if name is None:
            return
        counters = self._metrics.client_api[name]
        counters.requests.inc()
        (counters.failed if status >= 500 else counters.succeeded).inc()
