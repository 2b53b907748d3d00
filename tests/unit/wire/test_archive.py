"""Tests of snapshot archives: their structure is that of Consul's, and `unpack` verifies them."""

import gzip
import io
import random
import re
import tarfile
import tracemalloc

import pytest
from msgspec.structs import replace

from discovery.base.errors import NewerFormat, RequestFailed
from discovery.wire import archive
from tests.framework.samples.archives import make_archive, member, pack

META = archive.ArchiveMeta(
    version=1, id="2-7-1", index=7, term=2, peers=None, configuration={"Servers": []}, configuration_index=1, size=5
)


def unpack(data: bytes) -> tuple[archive.ArchiveMeta, bytes]:
    """Verify an archive, and return its metadata and state."""
    file = io.BytesIO(data)
    meta = archive.verify(file)
    file.seek(0)
    return meta, b"".join(archive.read_state(file))


def replace_member(replaced_name: str, data: bytes) -> bytes:
    """Return an archive in which one file has other contents."""
    packed = pack(META, b"state")
    buffer = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(packed)) as source, tarfile.open(fileobj=buffer, mode="w:gz") as target:
        for info in source:
            file = source.extractfile(info)
            assert file is not None
            content = data if info.name == replaced_name else file.read()
            info.size = len(content)
            target.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


def test_unpack_returns_packed_metadata_and_state() -> None:
    assert unpack(pack(META, b"state")) == (META, b"state")


def test_archive_of_later_release_is_refused() -> None:
    later = archive.VERSION + 1
    with pytest.raises(NewerFormat, match=f"has version {later}, expected {archive.VERSION}; use the release that wrote it"):
        unpack(pack(replace(META, version=later), b"state"))


def test_archive_ends_with_two_empty_blocks() -> None:
    raw = gzip.decompress(pack(META, b"state"))
    headers_and_data = sum(512 + (len(content) + 511) // 512 * 512 for content in read_members(raw))
    assert len(raw) == headers_and_data + 1024
    assert raw[-1024:] == bytes(1024)


def read_members(raw: bytes) -> list[bytes]:
    with tarfile.open(fileobj=io.BytesIO(raw)) as opened:
        files = [opened.extractfile(member) for member in opened]
        return [file.read() for file in files if file is not None]


@pytest.mark.parametrize("name", ["meta.json", "state.bin"])
def test_modified_member_is_refused(name: str) -> None:
    with pytest.raises(RequestFailed, match=f'hash check failed for "{name}"'):
        unpack(replace_member(name, b"{}"))


def test_missing_checksums_are_refused() -> None:
    with pytest.raises(RequestFailed, match="integrity"):
        unpack(replace_member("SHA256SUMS", b""))


@pytest.mark.parametrize("data", [b"", b"x" * 100, b"\x1f\x8b" + b"x" * 100])
def test_data_that_is_not_an_archive_is_refused(data: bytes) -> None:
    with pytest.raises(RequestFailed, match="snapshot"):
        unpack(data)


def test_truncated_archive_is_refused() -> None:
    packed = pack(META, b"state" * 1000)
    with pytest.raises(RequestFailed):
        unpack(packed[: len(packed) // 2])


@pytest.mark.parametrize(
    ("members", "error"),
    [
        ([(member("pax", tarfile.XHDTYPE), 100 << 20)], "unexpected member of type b'x'"),
        ([(member("pax", tarfile.XGLTYPE), 100 << 20)], "unexpected member of type b'g'"),
        ([(member("././@LongLink", tarfile.GNUTYPE_LONGNAME), 100 << 20)], "unexpected member of type b'L'"),
        ([(member("state.bin", tarfile.SYMTYPE), 0)], "unexpected member of type b'2'"),
        ([(member("meta.json"), 100 << 20)], "meta.json has 104857600 bytes, the limit is 1048576"),
        ([(member("SHA256SUMS"), 100 << 20)], "SHA256SUMS has 104857600 bytes"),
        ([(member("other"), 100 << 20)], 'unexpected file "other" in snapshot'),
        ([(member("state.bin"), 10), (member("state.bin"), 10)], "it contains state.bin twice"),
        ([(member("state.bin"), 100 << 20)], "meta.json is missing"),
    ],
)
def test_archive_that_no_server_creates_is_refused_without_much_memory(
    members: list[tuple[tarfile.TarInfo, int]], error: str
) -> None:
    data = make_archive(*members)
    tracemalloc.start()
    try:
        with pytest.raises(RequestFailed, match=re.escape(error)):
            archive.verify(io.BytesIO(data))
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_data_after_the_archive_is_refused() -> None:
    raw = gzip.decompress(pack(META, b"state"))
    assert unpack(gzip.compress(raw + bytes(9000)))[1] == b"state"
    for rest in (b"x", bytes(10 << 20)):
        with pytest.raises(RequestFailed, match="data after the end"):
            unpack(gzip.compress(raw + rest))


def test_archive_cut_off_at_any_position_is_refused() -> None:
    packed = pack(META, random.Random(1).randbytes(3000))
    for end in range(len(packed)):
        with pytest.raises(RequestFailed, match="EOF"):
            archive.verify(io.BytesIO(packed[:end]))


def test_large_state_is_compressed_only_where_that_helps() -> None:
    noise, zeros = random.Random(1).randbytes(1 << 20), bytes(1 << 20)
    chunks = [noise, zeros] * 20
    tracemalloc.start()
    try:
        assert 20 << 20 < sum(map(len, archive.pack(replace(META, size=40 << 20), chunks))) < 21 << 20
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()
    packed = b"".join(archive.pack(replace(META, size=40 << 20), chunks))
    assert read_members(gzip.decompress(packed))[1] == unpack(packed)[1] == b"".join(chunks)


def test_distant_repetitions_are_stored_without_compression() -> None:
    chunk = bytes(random.Random(1).choices(range(200), k=128 << 10)) * 8
    assert len(next(archive.pack(replace(META, size=1 << 30), [chunk]))) > len(chunk)


def test_state_of_another_size_is_not_packed() -> None:
    with pytest.raises(RequestFailed, match="has 4 bytes, expected 5"):
        list(archive.pack(META, [b"four"]))


@pytest.mark.parametrize("writer", ["discovery", "consul"])
def test_size_of_more_than_8_gib_is_read(writer: str) -> None:
    """Only the start of the archive exists. A reader that took the size for 0 would find no state."""
    large = member("state.bin")
    large.size = 9 << 30
    if writer == "consul":
        start = gzip.compress(large.tobuf(tarfile.PAX_FORMAT) + bytes(1 << 20))
    else:
        start = next(archive.pack(replace(META, size=large.size), [bytes(1 << 20)]))
    with tarfile.open(fileobj=io.BytesIO(start), mode="r|gz") as opened:
        assert next(each.size for each in opened if each.name == "state.bin") == large.size
    assert next(archive.read_state(io.BytesIO(start))) == bytes(256 << 10)
