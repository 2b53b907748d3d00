"""Contents and size limit of the file with the last known answers."""

import asyncio
import itertools
from pathlib import Path

from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.dns.options import DnsOptions
from discovery.dns.wire import AAAA, ANY, CNAME, RD, SRV, TXT, A, Query
from discovery.model.records import MAINTENANCE, OVERALL_CHECK, CheckServiceNode, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import IndexedCheckServiceNodes
from discovery.reads.answer_file import FILE_NAME, MAX_BYTES, Answer, AnswerFile, Contents, Grant, StoredReply, _strip_instance
from discovery.reads.cluster_tracker import KnownCluster
from discovery.validation.dns_names import parse_name
from tests.framework.plugins.tiers import split_examples
from tests.framework.samples.instances import INSTANCES, LOCALITIES, SECRET
from tests.unit.dns.catalog import FakeCatalog, StoredQuery
from tests.unit.dns.helpers import make_server

NAMES = ("web.service", "v1.web.service", "admin.port.web.service", "web.service.dc2", "web.service.east.peer", "web.query")
OPTIONS = st.builds(
    DnsOptions,
    only_passing=st.booleans(),
    translate_wan_addrs=st.booleans(),
    enable_additional_node_meta_txt=st.booleans(),
    a_record_limit=st.sampled_from([0, 2]),
    locality=LOCALITIES,
)


def create_imported(address: str, *, notes: str) -> CheckServiceNode:
    """Return a critical instance of a cluster peer. Only the notes of its check show whether it is in maintenance."""
    check = HealthCheck(name=OVERALL_CHECK, status="critical", notes=notes)
    return CheckServiceNode(Node(address=address), NodeService(service="web", meta={"panic_threshold": "1"}), [check])


async def look_up_all(instances: list[CheckServiceNode], options: DnsOptions) -> dict[tuple[str, int], object]:
    catalog = FakeCatalog()
    catalog.instances = instances
    catalog.datacenters.add("dc2")
    catalog.queries["web"] = StoredQuery("", "web")
    server = make_server(catalog, options)
    results: dict[tuple[str, int], object] = {}
    for name, kind in itertools.product(NAMES, (A, AAAA, SRV, ANY, CNAME, TXT)):
        result = await server.look_up(Query(0, RD, parse_name(f"{name}.consul"), kind))
        assert result.error is None
        # The serial number of the SOA record is the current time.
        results[name, kind] = replace(result.record_set, authority=())
    await server.stop()
    return results


@split_examples(short=40, long=1000)
@given(INSTANCES, OPTIONS)
@example([create_imported("10.0.0.1", notes=""), create_imported("10.0.0.2", notes=MAINTENANCE)], DnsOptions())
def test_stored_instances_give_the_same_records(instances: list[CheckServiceNode], options: DnsOptions) -> None:
    """The only exception: SRV responses have no additional TXT records, because node metadata can contain secrets."""
    stored = list(map(_strip_instance, instances))
    assert SECRET not in repr(stored)
    expected = asyncio.run(look_up_all(instances, replace(options, enable_additional_node_meta_txt=False)))
    assert asyncio.run(look_up_all(stored, options)) == expected


async def test_full_answer_file_keeps_the_most_recent_answers(tmp_path: Path) -> None:
    reply = IndexedCheckServiceNodes(nodes=[CheckServiceNode(Node(), NodeService(tags=["x" * (MAX_BYTES // 3)]), [])])
    answers = [Answer[StoredReply](key, reply, 0.0, "", frozenset()) for key in (b"new", b"middle", b"old")]
    file = AnswerFile(tmp_path, lambda: Contents(KnownCluster(), Grant(), answers))
    while (loaded := await file.load()) is None:
        await file.close()
    assert [answer.key for answer in loaded.answers] == [b"new", b"middle"]
    assert (tmp_path / FILE_NAME).stat().st_size <= MAX_BYTES
