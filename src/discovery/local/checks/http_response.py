"""Reduction of the head of a response to the parts that a check uses, so that the rest cannot make aiohttp refuse it."""

import re
from typing import Final

from discovery.model.check_targets import HttpError

MAX_HEAD_BYTES: Final = 10 << 20
"""Limit for status lines and headers, same as in Consul."""
_MAX_REASON_BYTES: Final = 1024
_STATUS_LINE: Final = re.compile(rb"HTTP/([0-9]\.[0-9]) +([0-9]{3})(?: (.*))?")
_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")
_USED_HEADERS: Final = (b"content-length", b"transfer-encoding", b"content-encoding", b"location")


class HeadReader:
    """Reader of the head of one response. It skips informational responses, and refuses the heads that Consul refuses."""

    def __init__(self) -> None:
        self._received = 0
        self._pending = bytearray()
        self._status: re.Match[bytes] | None = None
        self._headers: dict[bytes, list[bytes]] = {}
        self._name: bytes | None = None

    def feed(self, data: bytes) -> tuple[bytes, bytes] | None:
        """Return the reduced head and the start of the body, or None if the head is incomplete. Raises `HttpError`."""
        start = 0
        while (end := data.find(b"\n", start)) >= 0:
            line, start = bytes(self._pending + data[start:end]).removesuffix(b"\r"), end + 1
            self._pending.clear()
            if self._status is None:
                self._status = _STATUS_LINE.fullmatch(line)
                if self._status is None and line:
                    raise HttpError(f"malformed HTTP response {_show(line)}")
            elif line:
                self._read_header(line)
            elif self._status[2].startswith(b"1") and self._status[2] != b"101":
                self._status, self._headers, self._name = None, {}, None
            else:
                return self._encode(self._status), data[start:]
        self._pending += data[start:]
        self._received += len(data)
        if self._received > MAX_HEAD_BYTES:
            raise HttpError(f"server response headers exceeded {MAX_HEAD_BYTES} bytes")
        return None

    def _read_header(self, line: bytes) -> None:
        is_continuation = line.startswith((b" ", b"\t"))
        if is_continuation and self._name is not None:
            if self._name in self._headers:
                values = self._headers[self._name]
                values[-1] = values[-1] or line.strip()
            return
        name, colon, value = line.partition(b":")
        if is_continuation or not colon:
            raise HttpError(f"malformed header line {_show(line)}")
        self._name = name.lower()
        if self._name in _USED_HEADERS:
            self._headers.setdefault(self._name, []).append(value.strip())

    def _encode(self, status: re.Match[bytes]) -> bytes:
        version, code, reason = status.groups(b"")
        lines = [b"HTTP/1.1 %b %b" % (code, reason[:_MAX_REASON_BYTES].decode(errors="replace").encode())]
        lengths = set(self._headers.get(b"content-length", ())) - {b""}
        encodings = self._headers.get(b"transfer-encoding") if version >= b"1.1" else None
        if len(lengths) > 1:
            raise HttpError("the response has several Content-Length headers with different values")
        if encodings:
            if len(encodings) > 1 or encodings[0].lower() != b"chunked":
                raise HttpError(f"unsupported transfer encoding {_show(b', '.join(encodings))}")
            lines.append(b"Transfer-Encoding: chunked")
        elif lengths and code not in (b"204", b"304"):
            length = lengths.pop()
            if not re.fullmatch(rb"\+?0*[0-9]{1,18}", length[:100]):
                raise HttpError(f"bad Content-Length {_show(length)}")
            lines.append(b"Content-Length: %d" % int(length[:100]))
        if self._headers.get(b"content-encoding", [b""])[0].lower() == b"gzip":
            lines.append(b"Content-Encoding: gzip")
        lines += [b"Location: " + value for value in self._headers.get(b"location", [])[:1]]
        return b"".join(_CONTROL.sub(b" ", line) + b"\r\n" for line in lines) + b"\r\n"


def _show(text: bytes) -> str:
    return repr(text[:100])[1:]
