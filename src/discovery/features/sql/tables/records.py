"""The fields of the catalog's records that the tables need. As dictionaries, a large catalog would fill the memory."""

from msgspec import Struct, field


class _Record(Struct, rename="pascal", gc=False, kw_only=True):
    create_index: int = 0
    modify_index: int = 0


class Service(_Record, kw_only=True):
    id: str = field(name="ID")
    service: str
    address: str = ""
    port: int = 0
    kind: str = ""
    tags: list[str] | None = None
    meta: dict[str, str] | None = None


class Check(_Record, kw_only=True):
    node: str
    id: str = field(name="CheckID")
    name: str = ""
    status: str = ""
    status_changed_at: str = ""
    service_name: str = ""
    service_id: str = field(name="ServiceID", default="")
    type: str = ""
    notes: str = ""
    output: str = ""


class CheckTime(Struct, rename="pascal", gc=False):
    node: str
    id: str = field(name="CheckID")
    status: str = ""
    status_changed_at: str = ""


class Node(_Record, kw_only=True):
    node: str
    id: str = field(name="ID", default="")
    address: str = ""
    datacenter: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None


class NodeContent(Struct, rename="pascal", gc=False):
    node: str
    services: list[Service] | None = None
    checks: list[Check] | None = None


class Change(Struct, rename="pascal", gc=False, omit_defaults=True):
    """Event of `/v1/events/stream`, without the value of a key."""

    index: int
    kind: str = ""
    key: str = ""
    node_name: str = ""
    id: str = field(name="ID", default="")
    deleted: bool = False
    node: Node | None = None
    service: Service | None = None
    check: Check | None = None
    excluded_prefixes: list[str] | None = None
