"""Keys of the KV store."""

import json
from base64 import b64decode
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar, overload

from .connection import ApiError, Connection
from .runtime import Blocking, blocking, blocking_iterator, run
from .watches import ErrorHandler, read, watch

T = TypeVar("T")


@dataclass(frozen=True)
class Entry:
    """Key with its value. `session` holds the lock on the key, or is empty."""

    key: str
    value: bytes
    flags: int
    session: str
    modify_index: int

    @property
    def text(self) -> str:
        """Value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value, decoded as JSON."""
        return json.loads(self.value)


class AsyncKeys:
    """Reads and writes of keys. Text is stored as UTF-8. All methods raise `AgentError`, and `ValueError` for an invalid key."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @overload
    async def get(self, key: str, *, datacenter: str = "") -> str | None: ...
    @overload
    async def get(self, key: str, default: T, *, datacenter: str = "") -> str | T: ...
    async def get(self, key: str, default: object = None, *, datacenter: str = "") -> object:
        """Return the value as text, or `default` if the key does not exist."""
        entry = await self.get_entry(key, datacenter=datacenter)
        return entry.text if entry else default

    async def get_entry(self, key: str, *, datacenter: str = "") -> Entry | None:
        """Return the value as bytes, with its flags and index, or None if the key does not exist."""
        return parse_entry(await read(self._connection, to_path(key), {"dc": datacenter}))

    async def list(self, prefix: str = "", *, datacenter: str = "") -> dict[str, Entry]:
        """Return the entries whose keys begin with `prefix`, by their whole keys."""
        return _parse_entries(await read(self._connection, _to_prefix_path(prefix), {"recurse": "true", "dc": datacenter}))

    async def get_settings(self, folder: str, *, datacenter: str = "") -> dict[str, str]:
        """Return the values below `folder` as text, by their keys without the folder. Keys that end with `/` are left out.

        Raises `PermissionDenied` if there is none and the token may not read the folder.
        """
        prefix = folder and folder.removesuffix("/") + "/"
        entries = await self.list(prefix, datacenter=datacenter)
        if prefix and not entries:
            # A list hides the keys that the token may not read. Only the read of a single key is refused.
            await self.get_entry(prefix, datacenter=datacenter)
        return {key.removeprefix(prefix): entry.text for key, entry in entries.items() if not key.endswith("/")}

    async def put(self, key: str, value: str | bytes, *, flags: int = 0, datacenter: str = "") -> None:
        """Create or replace a key."""
        if not await self._write("PUT", key, value, datacenter, flags=flags):
            raise ApiError(200, f"the key {key!r} was not written")

    async def check_and_set(self, key: str, value: str | bytes, *, index: int, flags: int = 0, datacenter: str = "") -> bool:
        """Write a key if its `modify_index` is still `index`, and return whether it was. With 0, the key must not exist."""
        return await self._write("PUT", key, value, datacenter, flags=flags, cas=index)

    async def delete(self, key: str, *, recurse: bool = False, datacenter: str = "") -> None:
        """Delete a key if it exists. With `recurse`, delete all keys that begin with `key`."""
        await self._write("DELETE", key, b"", datacenter, **({"recurse": "true"} if recurse else {}))

    def watch(
        self, key: str, *, datacenter: str = "", on_error: ErrorHandler | None = None
    ) -> AsyncGenerator[Entry | None, None]:
        """Yield the result of `get_entry`, now and after each change. `on_error` gets each error before a retry."""
        return watch(self._connection, to_path(key), {"dc": datacenter}, parse_entry, on_error)

    def watch_prefix(
        self, prefix: str, *, datacenter: str = "", on_error: ErrorHandler | None = None
    ) -> AsyncGenerator[dict[str, Entry], None]:
        """Yield the result of `list`, now and after each change. `on_error` gets each error before a retry."""
        return watch(self._connection, _to_prefix_path(prefix), {"recurse": "true", "dc": datacenter}, _parse_entries, on_error)

    async def _write(self, method: str, key: str, value: str | bytes, datacenter: str, **params: str | int) -> bool:
        if not isinstance(value, str | bytes):
            raise TypeError(f"the value for {key!r} is {type(value).__name__}: expected str or bytes, as from json.dumps")
        if datacenter:
            params["dc"] = datacenter
        response = await self._connection.request(method, to_path(key), params=params, data=value)
        if not isinstance(response.body, bool):
            raise ApiError(response.status, f"the response for {key!r} is neither true nor false; check the agent's address")
        return response.body


class Keys(Blocking[AsyncKeys]):
    """Synchronous form of `AsyncKeys`."""

    # `blocking` cannot keep the types of overloads.
    @overload
    def get(self, key: str, *, datacenter: str = "") -> str | None: ...
    @overload
    def get(self, key: str, default: T, *, datacenter: str = "") -> str | T: ...
    def get(self, key: str, default: object = None, *, datacenter: str = "") -> object:
        """Return the value as text, or `default` if the key does not exist."""
        return run(self._inner.get(key, default, datacenter=datacenter))

    get_entry = blocking(AsyncKeys.get_entry)
    list = blocking(AsyncKeys.list)
    get_settings = blocking(AsyncKeys.get_settings)
    put = blocking(AsyncKeys.put)
    check_and_set = blocking(AsyncKeys.check_and_set)
    delete = blocking(AsyncKeys.delete)
    watch = blocking_iterator(AsyncKeys.watch)
    watch_prefix = blocking_iterator(AsyncKeys.watch_prefix)


def to_path(key: str) -> str:
    """Return the path of a key in the HTTP API. Raises `ValueError`."""
    if not key or key.startswith("/"):
        raise ValueError(f"invalid key {key!r}: expected a name that does not begin with /, such as 'shop/color'")
    return f"/v1/kv/{key}"


def _to_prefix_path(prefix: str) -> str:
    return to_path(prefix) if prefix else "/v1/kv/"


def parse_entry(items: Sequence[Any]) -> Entry | None:
    """Convert the response for one key."""
    return next(iter(_parse_entries(items).values()), None)


def _parse_entries(items: Sequence[Any]) -> dict[str, Entry]:
    return {
        item["Key"]: Entry(
            item["Key"], b64decode(item["Value"] or ""), item["Flags"], item.get("Session") or "", item["ModifyIndex"]
        )
        for item in items
    }
