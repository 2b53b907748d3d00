"""Snapshot archives. The first byte selects what the rest is: an archive, the tar file in it, or its metadata.

- Invalid archives raise `RequestFailed`.
- Packing and unpacking again returns the same metadata and state.
"""

import gzip
import hashlib
import io
import tarfile
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.wire.archive import ArchiveMeta, read_state, verify
from tests.framework.samples.archives import pack
from tests.robustness.fuzz.target import Target

_STATE: Final = b"state"
_META: Final = ArchiveMeta(
    version=1, id="2-7-1", index=7, term=2, peers=None, configuration={"Servers": []}, configuration_index=1, size=5
)


def _check(data: bytes) -> None:
    kind, content = data[:1], data[1:]
    if kind == b"t":
        content = gzip.compress(content, compresslevel=0)
    elif kind == b"m":
        content = _make_archive(content)
    try:
        meta, state = _unpack(content)
    except RequestFailed:
        return
    assert _unpack(pack(meta, state)) == (replace(meta, size=len(state)), state)


def _unpack(data: bytes) -> tuple[ArchiveMeta, bytes]:
    file = io.BytesIO(data)
    meta = verify(file)
    file.seek(0)
    return meta, b"".join(read_state(file))


def _make_archive(document: bytes) -> bytes:
    checksums = "".join(
        f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in (("meta.json", document), ("state.bin", _STATE))
    )
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=0) as archive:
        for name, content in (("meta.json", document), ("state.bin", _STATE), ("SHA256SUMS", checksums.encode())):
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def _make_bomb() -> bytes:
    """Return an archive whose only member is a header of 30 MB."""
    member = tarfile.TarInfo("x")
    member.type, member.size = tarfile.XHDTYPE, 30_000_000
    return gzip.compress(member.tobuf() + bytes(member.size), compresslevel=1)


_PACKED: Final = pack(_META, _STATE)

TARGET = Target(
    _check,
    {
        "archive": b"a" + _PACKED,
        "tar file": b"t" + gzip.decompress(_PACKED),
        "metadata": b"m" + msgspec.json.encode(_META),
        "decompression bomb": b"a" + _make_bomb(),
    },
    max_bytes=8192,
)
