"""The reads with which DNS asks for one row of a long list. Each must agree with a search of the whole visible list."""

import random

import pytest
from msgspec.structs import replace

from discovery.dns.addresses import format_address, pack_address
from discovery.model.records import NodeService, PreparedQuery, QueryService, QueryTemplate
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.selection.prepared_queries import may_end_with

from .tokens import ROOT, start_protected_cluster

NAMES = ["a", "a.b", "B.b", "c.a.b", "a.c", "ab", "b.ab"]
SUFFIXES = [".b", ".a.b", ".c", ".a", ".ab"]
ADDRESSES = ["10.0.0.1", "::ffff:10.0.0.1", "fd00::1", "FD00:0::1", "[fd00::1]", "fd00::1%eth0", "10.0.0.2"]


@pytest.mark.parametrize("seed", range(3))
async def test_reply_has_one_visible_row_if_there_is_any(tmp_path, seed):
    rng = random.Random(seed)
    async with start_protected_cluster(tmp_path) as (cluster, tokens):

        async def call(method, request, token=ROOT):
            return await cluster.nodes[0].call(method, replace(request, token=token))

        async def change(name):
            node = r.RegisterRequest(node=name, address=rng.choice(ADDRESSES))
            service = NodeService(id="web", service="web", address=rng.choice(["", *ADDRESSES]))
            stored = (await call(methods.PREPARED_QUERY_LIST, r.DCSpecificRequest())).queries
            for query in (each for each in stored if each.name == name):
                await call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="delete", query=query))
            if rng.random() < 0.3:
                await call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=name))
                return
            await call(methods.CATALOG_REGISTER, replace(node, service=service))
            template = QueryTemplate(type=rng.choice(["", "", "", "name_prefix_match"]))
            query = PreparedQuery(name=name, template=template, service=QueryService(service="web"))
            await call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=query))

        async def compare(token, method, field, matches, **question):
            expected = list(filter(matches, getattr(await call(method, r.DCSpecificRequest(), token), field)))
            reply = await call(method, r.DCSpecificRequest(only_one=True, **question), token)
            found = getattr(reply, field)
            assert len(found) == bool(expected)
            assert all(each in (expected[:1] if "node_address" in question else expected) for each in found)
            # The flag must not confirm a guess.
            assert reply.results_filtered_by_acls == (token != ROOT)

        await tokens.grant("some", *(f"{kind}:read:{name}" for name in rng.sample(NAMES, 3) for kind in ("node", "query")))
        for _ in range(25):
            await change(rng.choice(NAMES))
            suffix, text = rng.choice(SUFFIXES), rng.choice(ADDRESSES[::2][:2])
            packed = pack_address(text)
            for token in (ROOT, "some"):
                nodes = (token, methods.CATALOG_LIST_NODES, "nodes")
                await compare(*nodes, lambda each, end=suffix: each.node.lower().endswith(end), node_suffix=suffix)
                await compare(
                    *nodes, lambda each, at=packed: pack_address(each.address) == at, node_address=format_address(packed)
                )
                queries = (token, methods.PREPARED_QUERY_LIST, "queries")
                await compare(*queries, lambda each, end=suffix: may_end_with(each, (end,)), query_suffixes=(suffix,))
            web = (await call(methods.CATALOG_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"))).service_nodes
            found = (await call(methods.CATALOG_SERVICE_NODES, r.ServiceSpecificRequest(service_address=text))).service_nodes
            assert found == [each for each in web if (each.service_address or each.address) == text]
