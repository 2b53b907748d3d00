"""Number of objects in the catalog, for `/v1/operator/usage`."""

from .naming import always
from .records import Record
from .requests import QueryMeta


class ServiceUsage(Record, frozen=True, kw_only=True):
    """Number of objects in the catalog of a datacenter. Service mesh instances are counted by kind.

    Consul calls an instance billable unless it is a proxy, a gateway or a server.
    """

    nodes: int = always(int)
    services: int = always(int)
    service_instances: int = always(int)
    connect_service_instances: dict[str, int] = always(dict)
    billable_service_instances: int = always(int)


class IndexedUsage(QueryMeta, frozen=True, kw_only=True):
    usage: ServiceUsage = always(ServiceUsage)
