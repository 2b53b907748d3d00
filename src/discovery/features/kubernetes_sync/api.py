"""Lists and watches of Kubernetes' API, as JSON. The library's model classes would need many times the CPU time.

Source: Kubernetes API concepts (efficient detection of changes, watch bookmarks, retrieving large result sets in chunks).
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import GenericAlias
from typing import Any, Final

import aiohttp
import msgspec
from kubernetes_asyncio.client import ApiClient, CoreV1Api, DiscoveryV1Api

from discovery.base.errors import RequestFailed
from discovery.features.cloud_join.kubernetes import create_client, describe_client_error, send_request

from .mirror import WATCH_SECONDS, Expired, Interrupted, OnEvent
from .objects import EndpointSlice, Node, Object, Service

_PAGE_SIZE: Final = 200
_PAGE_SECONDS: Final = 30


class _ListMetadata(msgspec.Struct, rename="camel"):
    resource_version: str
    next_page: str = msgspec.field(default="", name="continue")


class _Page(msgspec.Struct):
    metadata: _ListMetadata
    items: msgspec.Raw


class _Event(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _Status(msgspec.Struct):
    code: int = 0
    message: str = ""


@asynccontextmanager
async def connect(kubeconfig: str) -> AsyncIterator[HttpApi]:
    """Read the credentials again, because they expire. Raises `RequestFailed`, whose text never contains them."""
    try:
        client = await create_client(kubeconfig)
    except RequestFailed:
        raise
    except OSError as error:
        raise RequestFailed(f"cannot read credentials or certificates: {error}") from None
    except Exception as error:
        # The library raises many types for malformed input, with texts that may quote it.
        raise RequestFailed(f"malformed credentials ({type(error).__name__})") from None
    async with client:
        yield HttpApi(client)


class HttpApi:
    """Implementation of `mirror.Api`."""

    def __init__(self, client: ApiClient) -> None:
        self._calls: dict[type[Object], Any] = {
            Service: CoreV1Api(client).list_service_for_all_namespaces,
            EndpointSlice: DiscoveryV1Api(client).list_endpoint_slice_for_all_namespaces,
            Node: CoreV1Api(client).list_node,
        }

    async def list_all(self, kind: type[Object]) -> tuple[list[Object], str]:
        objects: list[Object] = []
        query: dict[str, str] = {}
        while True:
            async with self._request(kind, limit=_PAGE_SIZE, _request_timeout=_PAGE_SECONDS, **query) as response:
                page = msgspec.json.decode(await response.read(), type=_Page)
                objects += msgspec.json.decode(page.items, type=GenericAlias(list, (kind,)) | None) or ()
            if not page.metadata.next_page:
                return objects, page.metadata.resource_version
            query = {"_continue": page.metadata.next_page}

    async def watch(self, kind: type[Object], version: str, on_start: Callable[[], object], on_event: OnEvent) -> None:
        query = {"resource_version": version, "allow_watch_bookmarks": True, "timeout_seconds": WATCH_SECONDS}
        async with self._request(kind, watch=True, **query) as response:
            on_start()
            async for line in response.content:
                event = msgspec.json.decode(line, type=_Event)
                if event.type == "ERROR":
                    raise _convert(msgspec.json.decode(event.object, type=_Status))
                await on_event(event.type, msgspec.json.decode(event.object, type=kind))

    @asynccontextmanager
    async def _request(self, kind: type[Object], **query: object) -> AsyncIterator[aiohttp.ClientResponse]:
        try:
            async with await send_request(self._calls[kind], **query) as response:
                if response.status != 200:
                    is_json = response.content_type == "application/json"
                    text = msgspec.json.decode(await response.read(), type=_Status).message if is_json else response.reason
                    raise _convert(_Status(response.status, text or ""))
                yield response
        except TimeoutError:
            raise Interrupted("the API server did not respond in time") from None
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
            raise Interrupted(f"request to the API server failed: {describe_client_error(error)}") from None
        except (msgspec.DecodeError, ValueError) as error:
            raise RequestFailed(f"malformed or incomplete response of the API server ({type(error).__name__})") from None


def _convert(status: _Status) -> RequestFailed:
    text = f"the API server returned status {status.code}: {status.message:.400}"
    return {401: Expired, 410: Expired, 429: Interrupted}.get(status.code, RequestFailed)(text)
