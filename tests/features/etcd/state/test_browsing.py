"""Pages of keys and leases."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.features.etcd import schema
from discovery.features.etcd.state import browsing
from discovery.features.etcd.state.leases import Lease
from discovery.features.etcd.state.pairs import make_deletion, make_pair
from discovery.features.etcd.state.store import EtcdStore
from discovery.tasks import run_in_steps


def put(store: EtcdStore, key: bytes, value: bytes = b"", lease: int = 0) -> None:
    old, revision = store.get(key), store.revision + 1
    store.keyspace.add(
        make_pair(key, old.create_revision if old else revision, revision, old.version + 1 if old else 1, value, lease)
    )
    store.keyspace.revision = revision


async def read_all_pages(store: EtcdStore, prefix: str = "", text: str = "", lease: int = 0) -> list[tuple[str, int]]:
    rows: list[schema.KeyRow] = []
    cursor = ""
    while True:
        request = schema.KeyListRequest(prefix=prefix, text=text, lease=lease, cursor=cursor)
        page = await run_in_steps(browsing.list_keys(store, request))
        assert len(page.rows) <= browsing.PAGE_SIZE
        rows += page.rows
        if not (cursor := page.cursor):
            return [(row.key, row.keys) for row in rows]


@given(st.binary() | st.text("\\x0a\né").map(str.encode))
def test_text_of_a_key_identifies_it(key: bytes) -> None:
    assert browsing.parse_key(browsing.format_key(key)) == key


async def test_pages_have_each_key_and_directory_once() -> None:
    store = EtcdStore()
    for number in range(450):
        put(store, b"a/%03d" % number, lease=number % 2)
        put(store, b"a/%03d/X" % number)
        put(store, b"a/%03d/y" % number)
    for key in (b"a", b"a/", b"a0", b"gone/1", b"\xff\xff/\xff"):
        put(store, key)
    store.keyspace.revision += 1
    store.keyspace.add(make_deletion(b"gone/1", store.revision))

    assert await read_all_pages(store) == [("a", 0), ("a/", 1351), ("a0", 0), (r"\xff\xff/", 1)]
    assert await read_all_pages(store, r"\xff") == [(r"\xff\xff/", 1)]
    children = [row for number in range(450) for row in ((f"a/{number:03}", 0), (f"a/{number:03}/", 2))]
    assert await read_all_pages(store, "a/") == [("a/", 0), *children]
    assert await read_all_pages(store, "a/", text="/x") == [(f"a/{number:03}/X", 0) for number in range(450)]
    assert await read_all_pages(store, lease=1) == [(f"a/{number:03}", 0) for number in range(1, 450, 2)]


@pytest.mark.parametrize(("revision", "value"), [(0, b"three"), (2, b"1"), (9, b"")])
def test_value_belongs_to_requested_revision(revision: int, value: bytes) -> None:
    store = EtcdStore()
    for each in (b"1", b"", b"three"):
        put(store, b"k", each, lease=300)
    reply = browsing.read_versions(store, schema.KeyRequest(key="k", revision=revision))
    assert (reply.value, [(row.mod_revision, row.size) for row in reply.versions]) == (value, [(4, 5), (3, 0), (2, 1)])


async def test_leases_are_in_the_order_of_their_ids() -> None:
    store = EtcdStore()
    store.leases.update({each: Lease(each, 60, 1) for each in range(5000, -5000, -1)})
    leases = await run_in_steps(browsing.find_leases(store, -300))
    assert [lease.id for lease in leases] == list(range(-300, -99))
