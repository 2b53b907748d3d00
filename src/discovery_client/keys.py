"""Keys of the KV store."""

import json
from base64 import b64decode
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, overload

from .connection import Connection, Response, clean_path
from .errors import ApiError, PermissionDenied, is_temporary
from .runtime import Blocking, blocking, blocking_iterator, run
from .watches import ErrorHandler, get_items, read, watch

_ANY_KEY: Final = "_"
"""Key that stands for the top directory, which cannot be read as a key."""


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
        """Value, decoded as UTF-8. Raises a `UnicodeDecodeError` that names the key."""
        try:
            return self.value.decode()
        except UnicodeDecodeError as error:
            error.reason += f"; the value of the key {self.key!r} is not UTF-8: store text, or read its bytes with get_entry"
            raise

    def json(self) -> Any:
        """Return the value, decoded as JSON. Raises a `ValueError` that names the key."""
        try:
            return json.loads(self.value)
        except json.JSONDecodeError as error:
            raise json.JSONDecodeError(
                f"the value of the key {self.key!r} is not JSON: {error.msg}", error.doc, error.pos
            ) from None
        except UnicodeDecodeError as error:
            error.reason += f"; the value of the key {self.key!r} is not JSON"
            raise


class AsyncKeys:
    """Reads and writes of keys. Text is stored as UTF-8. All methods raise `AgentError`, and `ValueError` for an invalid key."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @overload
    async def get(self, key: str, *, datacenter: str = "") -> str | None: ...
    @overload
    async def get[T](self, key: str, default: T, *, datacenter: str = "") -> str | T: ...
    async def get(self, key: str, default: object = None, *, datacenter: str = "") -> object:
        """Return the value as text, or `default` if the key does not exist."""
        entry = await self.get_entry(key, datacenter=datacenter)
        return entry.text if entry else default

    async def get_entry(self, key: str, *, datacenter: str = "") -> Entry | None:
        """Return the value as bytes, with its flags and index, or None if the key does not exist."""
        return parse_entry(await read(self._connection, to_path(key), {"dc": datacenter}))

    async def list(self, prefix: str = "", *, datacenter: str = "") -> dict[str, Entry]:
        """Return the entries whose keys begin with `prefix`, by their whole keys.

        Raises `PermissionDenied` if there is none and the token may not read the prefix. Logs a warning if it may hide some.
        """
        return _parse_entries(await self._list(prefix, datacenter))

    async def get_settings(self, folder: str, *, datacenter: str = "") -> dict[str, str]:
        """Return the values below `folder` as text, by their keys without the directory. Keys that end with `/` are left out.

        Raises `PermissionDenied` if there is none and the token may not read the directory.
        """
        prefix = _to_folder(folder)
        return _parse_settings(prefix, await self._list(prefix, datacenter))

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
        self, key: str, *, datacenter: str = "", on_error: ErrorHandler | None = None, timeout: float | None = None
    ) -> AsyncGenerator[Entry | None]:
        """Yield the result of `get_entry`, now and after each change, until the client is closed.

        `on_error` gets each error before a retry. Raises `TimeoutError` after `timeout` seconds without a new value.
        """
        return watch(self._connection, to_path(key), {"dc": datacenter}, parse_entry, on_error, timeout)

    def watch_prefix(
        self, prefix: str, *, datacenter: str = "", on_error: ErrorHandler | None = None, timeout: float | None = None
    ) -> AsyncGenerator[dict[str, Entry]]:
        """Yield the result of `list`, in the same way as `watch`."""
        path = _to_prefix_path(prefix)
        params = {"recurse": "true", "dc": datacenter}
        verify = partial(self._report_hidden_keys, prefix, datacenter)
        return watch(self._connection, path, params, _parse_entries, on_error, timeout, verify=verify)

    def watch_settings(
        self, folder: str, *, datacenter: str = "", on_error: ErrorHandler | None = None, timeout: float | None = None
    ) -> AsyncGenerator[dict[str, str]]:
        """Yield the result of `get_settings`, in the same way as `watch`."""
        prefix = _to_folder(folder)
        path = _to_prefix_path(prefix)
        params = {"recurse": "true", "dc": datacenter}
        verify = partial(self._report_hidden_keys, prefix, datacenter)
        return watch(self._connection, path, params, partial(_parse_settings, prefix), on_error, timeout, verify=verify)

    async def _list(self, prefix: str, datacenter: str) -> Sequence[Any]:
        path = _to_prefix_path(prefix)
        response = await self._connection.request(
            "GET", path, params={"recurse": "true"} | ({"dc": datacenter} if datacenter else {})
        )
        await self._report_hidden_keys(prefix, datacenter, response)
        return get_items(path, response)

    async def _report_hidden_keys(self, prefix: str, datacenter: str, response: Response) -> None:
        """Raise `PermissionDenied` for an empty list of a prefix that the token may not read. Log a warning if it is not empty.

        The agent rejects no list, and tells only requests with a token that it has left out keys. It does reject a single key.
        """
        path = _to_prefix_path(prefix)
        has_token = bool(self._connection.read_token())
        is_empty = not get_items(path, response)
        if not is_empty and (has_token or response.headers.get("x-consul-default-acl-policy") != "deny"):
            return
        try:
            await self.get_entry(_to_folder(prefix) or _ANY_KEY, datacenter=datacenter)
        except PermissionDenied as error:
            if is_empty or is_temporary(error):
                raise
            self._connection.warn_once(path, f"may be incomplete, because the token may not read all of it: {error.text}")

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
    def get[T](self, key: str, default: T, *, datacenter: str = "") -> str | T: ...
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
    watch_settings = blocking_iterator(AsyncKeys.watch_settings)


def to_path(key: str) -> str:
    """Return the path of a key in the HTTP API. Raises `ValueError`."""
    if not key or key.startswith("/"):
        raise ValueError(f"invalid key {key!r}: expected a name that does not begin with /, such as 'shop/color'")
    return f"/v1/kv/{key}"


def _to_prefix_path(prefix: str) -> str:
    return to_path(prefix) if prefix else "/v1/kv/"


def _to_folder(prefix: str) -> str:
    return prefix and prefix.removesuffix("/") + "/"


def _parse_settings(prefix: str, items: Sequence[Any]) -> dict[str, str]:
    entries = _parse_entries(items)
    # The agent redirects a prefix such as `app//`, unless it has keys with exactly that spelling.
    if not all(key.startswith(prefix) for key in entries):
        prefix = clean_path(f"/{prefix}").lstrip("/")
    return {key.removeprefix(prefix): entry.text for key, entry in entries.items() if not key.endswith("/")}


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
