"""Fast path for single keys. The second implementation is the normal path. `SEPARATOR` divides the packets of a connection.

- Both paths return the same responses and execute the same writes, also with the templates of earlier requests.
- Both read with the same key, token and consistency, which the fake cluster returns as the value.
- No request causes an exception or an internal error.
"""

from collections.abc import Sequence
from typing import Final

from discovery.base.errors import RequestFailed
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest, KVSRequest
from tests.robustness.fuzz.target import SEPARATOR, Target
from tests.robustness.fuzz.targets.http_requests import KeyDelegate, Server
from tests.unit.http.conftest import encode_request
from tests.unit.http.fakes import META


class _Cluster(KeyDelegate):
    """Fake cluster in which keys that end with `0` are missing, and writes to keys that end with `1` fail."""

    def __init__(self) -> None:
        super().__init__()
        self.replies |= {methods.KVS_GET: self._get, methods.KVS_APPLY: self._apply}

    def _get(self, request: KeyRequest) -> IndexedDirEntries:
        if request.datacenter != "dc1":
            raise RequestFailed("No path to datacenter")
        needs_lease = not (request.allow_stale or request.require_consistent)
        (entry,) = self.read_keys([request.key], request.token, needs_lease=needs_lease)
        return IndexedDirEntries(entries=[entry] if entry else [], **META)

    def _apply(self, request: KVSRequest) -> bool | Exception:
        return RequestFailed("refused") if request.dir_ent.key.endswith("1") else True

    async def confirm_consistency(self) -> bool:
        return True

    @property
    def key_router(self) -> None:
        return None

    def read_keys(self, keys: Sequence[str], token: str, *, needs_lease: bool) -> list[DirEntry | None]:
        value = ascii((token, needs_lease)).encode()
        return [None if key.endswith("0") else DirEntry(key=key, value=value, modify_index=META["index"]) for key in keys]

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        self.calls += [(methods.KVS_APPLY, request) for request in requests]
        return [self._apply(request) for request in requests]


_cluster: Final = _Cluster()
_short: Final = Server(_cluster, direct_keys=_cluster)
_normal: Final = Server(_Cluster())


def _check(data: bytes) -> None:
    # The second half has other keys, and so uses the templates of the first.
    packets = (data + SEPARATOR + data.replace(b"/v1/kv/", b"/v1/kv/b", 1)).split(SEPARATOR)
    _short.clear_cache()
    _normal.clear_cache()
    response, writes = _short.exchange(packets)
    assert b"Internal error" not in response or b"Internal error" in data
    assert (response, writes) == _normal.exchange(packets)


TARGET = Target(
    _check,
    {
        "GET": encode_request("GET", "/v1/kv/a/b.c?raw&stale", b"", {"X-Consul-Token": "t"}),
        "compressed": encode_request("GET", "/v1/kv/a?consistent&dc=dc1&token=t", b"", {"Accept-Encoding": "gzip"}),
        "missing": encode_request("GET", "/v1/kv/0", b"", {"Authorization": "Bearer t"}),
        "PUT": encode_request("PUT", "/v1/kv/a?token=t", b"value"),
        "failure": encode_request("DELETE", "/v1/kv/1?dc=dc1"),
        "two packets": encode_request("PUT", "/v1/kv/a", b"v") + SEPARATOR + encode_request("PUT", "/v1/kv/a/../b", b"v"),
    },
    (SEPARATOR, b"\r\n", b"\n", b"\0", b"%2F", b"/../", b"?stale", b"&consistent", b"&raw", b"&dc=", b"&token=", b"HTTP/1.0",
     b"Transfer-Encoding: chunked\r\n", b"Content-Length: 5\r\n", b"Connection: close\r\n", b"Expect: 100-continue\r\n",
     b"X-Consul-Token: u\r\n", b"Origin: http://a\r\n", b"Cache-Control: max-age=1\r\n", b"X-Consul-Namespace: a\r\n",
     b"Upgrade: h2c\r\n", b"Content-Encoding: gzip\r\n", b"Content-Type: text/plain\r\n", b"X-Consul-Partition: a\r\n"),
    max_bytes=512,
)  # fmt: skip
