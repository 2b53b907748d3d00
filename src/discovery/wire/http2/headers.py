"""Header compression (HPACK), with a cache of whole header blocks.

Decoding the headers of every call is slow, although a client sends nearly the same block for each call of a method. Equal blocks
have equal meaning as long as HPACK's dynamic table does not change, so the server asks for a table of size 0. The blocks of one
method then differ only in the value of `grpc-timeout`. That value is left out of the cache key, and is decoded only on demand.
The decoder of the library `hpack` cannot report where the value is, so this module uses only the library's tables and basic
routines.
"""

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

from hpack import HPACKError
from hpack.hpack import encode_integer
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable, table_entry_size

from .frames import ErrorCode, Http2Error

# Its debug lines contain headers, and so tokens.
logging.getLogger("hpack").setLevel(logging.INFO)


MAX_HEADER_BYTES: Final = 32 * 1024
"""Maximum size of a header block, before and after decoding."""
DISABLE_TABLE: Final = b"\x20"
"""Instruction that sets the size of the dynamic table to 0."""
_TIMEOUT: Final = b"grpc-timeout"
_MAX_CACHED_BLOCKS: Final = 64
_MAX_CACHED_BYTES: Final = 2048
_LENGTH_MASK: Final = 0x7F

_decode_short_huffman = lru_cache(maxsize=512)(decode_huffman)


class HeaderDecoder[Request]:
    """Decoder of one connection. `interpret` converts all headers except the timeout, and its results are cached."""

    def __init__(self, interpret: Callable[[Mapping[bytes, bytes]], Request]) -> None:
        self._interpret = interpret
        self._table = HeaderTable()
        self._has_table_changed = False
        self._cache: dict[tuple[bytes, bytes | None], Request] = {}
        """Cached results of `interpret`.

        The key is a pair: the bytes of the header block before the value of `grpc-timeout`, and the bytes after that value. For a
        block without a timeout, the key is the whole block and None.
        """
        self._timeout_name = _TIMEOUT
        """Bytes with which this client encodes the header name `grpc-timeout`."""

    def look_up(self, block: bytes) -> tuple[Request, bytes] | None:
        """Return the result of `decode` if it is cached."""
        start = block.find(self._timeout_name, 0, -1)
        if start < 0:
            request = self._cache.get((block, None))
            return None if request is None else (request, b"")
        start += len(self._timeout_name)
        length = block[start] & _LENGTH_MASK
        end = start + 1 + length
        request = self._cache.get((block[:start], block[end:]))
        return None if request is None or length == _LENGTH_MASK or end > len(block) else (request, block[start:end])

    def decode(self, block: bytes) -> tuple[Request, bytes]:
        """Decode a header block. Raises `Http2Error`.

        Return the result of `interpret`, and the encoded value of `grpc-timeout` for `decode_string`. That value is empty if the
        block has no timeout.
        """
        self._has_table_changed = False
        try:
            headers, key = self._read_fields(block, self._read_table_sizes(block))
        except HPACKError, IndexError:
            raise Http2Error("invalid header compression", ErrorCode.COMPRESSION_ERROR) from None
        timeout = headers.pop(_TIMEOUT, None)
        request = self._interpret(headers)
        if self._has_table_changed or len(self._cache) >= _MAX_CACHED_BLOCKS:
            self._cache.clear()
        elif len(block) <= _MAX_CACHED_BYTES and (timeout is None or key[1] is not None):
            self._cache[key] = request
        return request, b"" if timeout is None else _encode_string(timeout)

    def _read_table_sizes(self, block: bytes) -> int:
        position = 0
        while position < len(block) and block[position] & 0xE0 == DISABLE_TABLE[0]:
            size, position = _read_integer(block, position, 0x1F)
            if size > HeaderTable.DEFAULT_SIZE:
                raise HPACKError
            self._has_table_changed |= size != self._table.maxsize
            self._table.maxsize = size
        return position

    def _read_fields(self, block: bytes, position: int) -> tuple[dict[bytes, bytes], tuple[bytes, bytes | None]]:
        """Decode the headers in `block` from `position` on. Return them, and the key of this block in `_cache`."""
        headers: dict[bytes, bytes] = {}
        key: tuple[bytes, bytes | None] = (block, None)
        size = 0
        while position < len(block):
            start = position
            if block[start] & 0x80:
                index, position = _read_integer(block, start, 0x7F)
                name, value = self._table.get_by_index(index)
            else:
                name, name_end = self._read_name(block, start)
                value, position = _read_string(block, name_end)
                if block[start] & 0x40 and self._table.maxsize:
                    self._has_table_changed = True
                    self._table.add(name, value)
                if name == _TIMEOUT and name not in headers and not self._table.maxsize:
                    self._timeout_name = block[start + 1 : name_end]
                    key = (block[:name_end], block[position:])
            headers.setdefault(name, value)
            size += table_entry_size(name, value)
            if size > MAX_HEADER_BYTES:
                raise Http2Error(f"the decoded headers are larger than {MAX_HEADER_BYTES} bytes", ErrorCode.ENHANCE_YOUR_CALM)
        return headers, key

    def _read_name(self, block: bytes, position: int) -> tuple[bytes, int]:
        if block[position] & 0xE0 == DISABLE_TABLE[0]:
            raise HPACKError
        index, position = _read_integer(block, position, 0x3F if block[position] & 0x40 else 0x0F)
        return (self._table.get_by_index(index)[0], position) if index else _read_string(block, position)


def encode_header(name: bytes, value: bytes) -> bytes:
    """Encode a header without any table, so that the bytes are valid on every connection."""
    return b"\x00" + _encode_string(name) + _encode_string(value)


def decode_string(encoded: bytes) -> bytes | None:
    """Decode a string that begins with its length. Returns None if it is invalid."""
    try:
        return _read_string(encoded, 0)[0]
    except HPACKError, IndexError:
        return None


def _encode_string(text: bytes) -> bytes:
    return bytes(encode_integer(len(text), 7)) + text


def _read_integer(block: bytes, position: int, mask: int) -> tuple[int, int]:
    value = block[position] & mask
    if value < mask:
        return value, position + 1
    for shift in range(0, 35, 7):
        position += 1
        value += (block[position] & 0x7F) << shift
        if not block[position] & 0x80:
            return value, position + 1
    raise HPACKError


def _read_string(block: bytes, position: int) -> tuple[bytes, int]:
    length, start = _read_integer(block, position, _LENGTH_MASK)
    text = block[start : start + length]
    if len(text) < length:
        raise HPACKError
    if block[position] & 0x80:
        text = _decode_short_huffman(text) if length <= _MAX_CACHED_BYTES else decode_huffman(text)
    return text, start + length
