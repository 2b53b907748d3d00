"""Narrowing never changes whether an instance is returned for its health."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, QueryService
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest
from discovery.model.selection.instances import Policy, select_instances
from discovery.model.selection.narrowing import add_missing_decision, narrow_reply
from discovery.model.selection.prepared_queries import build_policy, select_for_query

TAGGED = ServiceSpecificRequest(service_name="pay", service_tags=["v2"], tag_filter=True, min_query_index=7)


def create(tag, status, threshold="0.3", rack="a"):
    check = (
        HealthCheck(check_id="_node_maintenance", status="critical") if status == "maintenance" else HealthCheck(status=status)
    )
    service = NodeService(service="pay", tags=[tag], meta={"panic_threshold": threshold})
    return CheckServiceNode(Node(meta={"rack": rack}), service, [check])


tags = st.sampled_from(["v1", "v2"])
racks = st.sampled_from("ab")
statuses = st.sampled_from(["passing", "warning", "critical", "maintenance"])
services = st.lists(st.builds(create, tags, statuses, st.sampled_from(["", "0.3", "0.6", "1"]), racks), max_size=8)


@given(services, st.none() | tags, st.none() | racks, st.booleans())
def test_narrowed_lookup_returns_its_part_of_the_whole_lookup(service, tag, rack, only_passing):
    wanted = QueryService(tags=tag and [tag], node_meta=rack and {"rack": rack}, only_passing=only_passing)
    policy = build_policy(wanted)
    expected = [
        each
        for each in select_instances(service, policy).instances
        if tag in (None, *each.service.tags) and rack in (None, each.node.meta["rack"])
    ]
    request = ServiceSpecificRequest(service_tags=wanted.tags, tag_filter=bool(tag), node_meta_filters=wanted.node_meta)
    reply = narrow_reply(IndexedCheckServiceNodes(nodes=service), request)
    assert select_instances(reply.nodes, policy, reply.panic).instances == expected
    assert select_for_query(service, wanted).instances == expected


async def select_at_old_server(service):
    """Return the number of selected instances, and the further requests."""
    requests = []

    async def read(request):
        requests.append(request)
        return replace(narrow_reply(IndexedCheckServiceNodes(nodes=service), request), panic=None)

    reply = await add_missing_decision(await read(TAGGED), TAGGED, read)
    return len(select_instances(reply.nodes, Policy(), reply.panic).instances), requests[1:]


async def test_reply_of_an_old_server_gets_the_decision_without_blocking():
    whole = [ServiceSpecificRequest(service_name="pay")]
    assert await select_at_old_server([create("v1", "passing"), create("v2", "critical")]) == (0, whole)
    assert await select_at_old_server([create("v1", "critical"), create("v2", "critical")]) == (1, whole)


async def test_old_server_gets_no_second_read_that_cannot_matter():
    assert await select_at_old_server([create("v1", "critical"), create("v2", "passing")]) == (1, [])
    assert await select_at_old_server([create("v2", "critical", threshold="")]) == (0, [])
