"""LZW as in Go's `compress/lzw`: least significant bit first, 8-bit literals, codes of 9 to 12 bits.

Encoder and decoder maintain the same counter `hi`, the newest code. The code width grows by one bit as soon as `hi` reaches the
limit of the current width. (GIF-style encoders do so one code later.) When all 12-bit codes are used, the encoder writes a
clear code, and both sides start again. Older encoders begin with data, newer ones with a clear code. The decoder accepts both.
"""

from collections.abc import Generator
from typing import Final

_CLEAR: Final = 256
_END: Final = 257
_FIRST_WIDTH: Final = 9
_MAX_WIDTH: Final = 12
_LAST_CODE: Final = (1 << _MAX_WIDTH) - 1

_CODES_PER_STEP: Final = 4096

_LITERALS: Final = tuple(bytes((value,)) for value in range(256))


class CorruptLzw(ValueError):
    """Invalid LZW stream, or one that exceeds the size limit."""


class _BitWriter:
    """Writer that packs codes, least significant bit first."""

    def __init__(self) -> None:
        self.data = bytearray()
        self._bits = 0
        self._count = 0

    def write(self, code: int, width: int) -> None:
        self._bits |= code << self._count
        self._count += width
        while self._count >= 8:
            self.data.append(self._bits & 0xFF)
            self._bits >>= 8
            self._count -= 8

    def finish(self) -> bytes:
        if self._count:
            self.data.append(self._bits & 0xFF)
        return bytes(self.data)


def compress(data: bytes) -> bytes:
    """Compress `data` like an older Go encoder, without a clear code at the start."""
    out = _BitWriter()
    table: dict[tuple[int, int], int] = {}
    hi = _END
    overflow = 1 << _FIRST_WIDTH
    width = _FIRST_WIDTH
    prefix = -1
    for byte in data:
        if prefix < 0:
            prefix = byte
            continue
        code = table.get((prefix, byte))
        if code is not None:
            prefix = code
            continue
        out.write(prefix, width)
        hi += 1
        if hi == overflow:
            width = width + 1
            overflow = overflow << 1
        if hi == _LAST_CODE:
            out.write(_CLEAR, width)
            hi = _END
            overflow = 1 << _FIRST_WIDTH
            width = _FIRST_WIDTH
            table.clear()
        else:
            table[prefix, byte] = hi
        prefix = byte
    if prefix >= 0:
        out.write(prefix, width)
        if hi + 1 == overflow:
            width += 1
        if hi + 1 == _LAST_CODE:
            out.write(_CLEAR, width)
            width = _FIRST_WIDTH
    out.write(_END, width)
    return out.finish()


def decompress_in_steps(data: bytes, limit: int) -> Generator[bool, None, bytes]:
    """Decompress a stream in steps of about a millisecond, and yield True wherever the caller can pause.

    Raises `CorruptLzw` if the stream is invalid or the result exceeds `limit` bytes.
    """
    out: list[bytes] = []
    size = 0
    table: list[bytes] = [*_LITERALS, b"", b""]
    overflow = 1 << _FIRST_WIDTH
    width = _FIRST_WIDTH
    previous = b""
    bits = count = position = 0
    length = len(data)
    while True:
        for _ in range(_CODES_PER_STEP):
            while count < width:
                if position == length:
                    raise CorruptLzw("stream has no end code")
                bits |= data[position] << count
                position += 1
                count += 8
            code = bits & ((1 << width) - 1)
            bits >>= width
            count -= width
            if code == _CLEAR:
                del table[_END + 1 :]
                overflow = 1 << _FIRST_WIDTH
                width = _FIRST_WIDTH
                previous = b""
                continue
            if code == _END:
                return b"".join(out)
            if code < len(table):
                chunk = table[code]
            elif code == len(table) and previous and len(table) <= _LAST_CODE:
                chunk = previous + previous[:1]
            else:
                raise CorruptLzw(f"unknown code {code}, the table has {len(table)} entries")
            size += len(chunk)
            if size > limit:
                raise CorruptLzw(f"decompressed data exceeds {limit} bytes")
            out.append(chunk)
            if previous and len(table) <= _LAST_CODE:
                table.append(previous + chunk[:1])
            previous = chunk
            # After the first code that follows a clear code, the length of the table equals the encoder's `hi`.
            if len(table) == overflow and width < _MAX_WIDTH:
                width = width + 1
                overflow = overflow << 1
        yield True
