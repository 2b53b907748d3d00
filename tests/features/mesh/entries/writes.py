"""Requests that write entries and intentions of the service `web`, and a function that sends them to a server."""

from typing import Any, Final

from discovery.base.errors import DiscoveryError
from discovery.features.mesh import schema
from discovery.model.rpc.requests import ConfigEntryRequest
from tests.framework.server_rig import Node
from tests.unit.state.store_helpers import config_entry

Request = ConfigEntryRequest | schema.IntentionRequest


def entry(kind: str, name: str = "web", **fields: Any) -> ConfigEntryRequest:
    return config_entry(kind, name, **fields).request


def intention(source: str, op: str = "upsert", **fields: Any) -> schema.IntentionRequest:
    given = schema.Intention(source_name=source, destination_name="web", **fields)
    return schema.IntentionRequest(datacenter="dc1", op=op, intention=given)


PERMISSIONS: Final = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
HTTP: Final = entry("service-defaults", Protocol="http")
TCP: Final = entry("service-defaults", Protocol="tcp")
ALL_HTTP: Final = entry("proxy-defaults", "global", Config={"protocol": "http"})
ROUTER: Final = entry("service-router")
PROVIDER: Final = entry("jwt-provider", "p", JSONWebKeySet={"Local": {"Filename": "keys"}})
L7_ENTRY: Final = entry("service-intentions", Sources=[{"Name": "a", "Permissions": PERMISSIONS}])
JWT_ENTRY: Final = entry("service-intentions", Sources=[{"Name": "a", "Action": "allow"}], JWT={"Providers": [{"Name": "p"}]})


async def write(node: Node, request: Request) -> str:
    """Return the error of a write, or an empty text."""
    method: Any = schema.CONFIG_ENTRY_APPLY if isinstance(request, ConfigEntryRequest) else schema.INTENTION_APPLY
    try:
        await node.call(method, request)
    except DiscoveryError as error:
        return error.text
    return ""
