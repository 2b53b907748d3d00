# mypy: warn-unused-ignores
"""Mistakes that mypy must reject. This code never runs.

Each `ignore` comment names the expected error. If an interface loses its types, mypy fails because the comment is unused.
"""

from discovery.acl.permissions import NODE
from discovery.api_client.client import Client, Response
from discovery.api_client.members import read_members
from discovery.api_client.replies import decode_reply
from discovery.client.delegate import ClientDelegate
from discovery.dns.lookups import Resolver
from discovery.features.mesh import rpc as mesh
from discovery.features.mesh.leader.entry_writer import EntryWriter
from discovery.features.mesh.schema import CaSerial, ConfigEntryChange
from discovery.features.peering import messages
from discovery.features.pods import rpc as pods
from discovery.features.ranges.logic.group_leader import GroupLeader
from discovery.features.ranges.schema import Drop
from discovery.model import commands as c
from discovery.model.acl import AclPolicy
from discovery.model.records import CheckServiceNode
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication.replica import Replica
from discovery.server.access.call import OPEN, READ, Call, CatalogRule, Rule, requires
from discovery.server.access.entries import check_entry_read
from discovery.server.access.keys import check_get
from discovery.server.context import ServerContext
from discovery.server.endpoints.acl_base import AclService
from discovery.server.execution.store_reads import LongCatalogRead
from discovery.server.leader import propose
from discovery.state.store import StateStore
from discovery.wire.protobuf import decode


async def propose_wrong_commands(server: ServerContext, replica: Replica, leader: GroupLeader, policy: AclPolicy) -> None:
    await server.propose(policy.id)  # type: ignore[arg-type]
    await server.propose(CaSerial)  # type: ignore[arg-type]
    await replica.propose(policy)  # type: ignore[arg-type]
    await replica.propose_group([policy])  # type: ignore[arg-type]
    await propose(replica, policy)  # type: ignore[arg-type]
    await leader.propose(1, policy)  # type: ignore[arg-type]


async def misuse_results(server: ServerContext, replica: Replica, leader: GroupLeader) -> None:
    (await server.propose(CaSerial())).upper()  # type: ignore[attr-defined]
    (await propose(replica, CaSerial())).upper()  # type: ignore[attr-defined]
    print((await leader.propose(1, Drop(1))).atempt)  # type: ignore[attr-defined]
    # The replica returns the error of a rejected command instead of raising it.
    (await replica.propose(CaSerial())).bit_length()  # type: ignore[union-attr]


async def misuse_results_of_writers(acl: AclService, policy: AclPolicy, writer: EntryWriter, change: ConfigEntryChange) -> None:
    print((await acl.write(policy)).accessor)  # type: ignore[attr-defined]
    (await writer.write(change)).upper()  # type: ignore[attr-defined]


def add_wrong_writes(server: ServerContext) -> None:
    server.add_write(methods.PREPARED_QUERY_APPLY, lambda request: CaSerial(), rule=OPEN)  # type: ignore[arg-type, return-value]
    server.add_write(methods.PREPARED_QUERY_APPLY, lambda request: request, rule=OPEN)  # type: ignore[arg-type, return-value]


def list_wrong_handlers(store: StateStore) -> list[c.Handler]:
    return [
        c.AutopilotChange.handled_by(store.acl.delete),  # type: ignore[arg-type]
        c.AclDelete.handled_by(lambda command: None),  # type: ignore[arg-type, return-value]
        c.AclDelete.handled_by(lambda command: store.kv.reap(1)),  # type: ignore[arg-type, return-value]
        c.ReapTombstones.handled_by(lambda command: store.kv.reap(command.indx)),  # type: ignore[attr-defined]
        (c.AclSet, store.acl.delete),  # type: ignore[list-item]
    ]


async def misuse_features(server: ServerContext) -> None:
    await server.load_feature("pods")  # type: ignore[arg-type]
    (await server.load_feature(pods.install)).explain_unredy()  # type: ignore[attr-defined]
    print((await server.load_feature(mesh.install)).sign)  # type: ignore[union-attr]


def misuse_requests_in_rules(call: Call[r.NodeSpecificRequest]) -> list[Rule[r.NodeSpecificRequest, r.IndexedSessions]]:
    print(call.request.nod)  # type: ignore[attr-defined]
    return [
        Rule(check=check_entry_read),  # type: ignore[arg-type]
        Rule(check=requires(NODE, READ, lambda request: request.node_name)),  # type: ignore[attr-defined]
    ]


def add_wrong_read(server: ServerContext) -> None:
    server.add_read(
        methods.SESSION_NODE_SESSIONS,
        lambda reply: reply.session,  # type: ignore[attr-defined]
        lambda store, request: store.sessions.list_for_node(request.nod),  # type: ignore[attr-defined]
        rule=OPEN,
    )


async def misuse_reads(server: ServerContext) -> None:
    print(server.store)  # type: ignore[attr-defined]
    print(not server.reader.read(StateStore.has_tombstones, 1))  # type: ignore[truthy-bool]
    await server.reader.read(lambda store: store.sesions)  # type: ignore[attr-defined]
    await server.reader.read(StateStore.has_tombstones, "1")  # type: ignore[arg-type]
    print((await server.reader.read(lambda store: store.catalog.find_node("a"))).address)  # type: ignore[union-attr]
    print(await server.reader.read(lambda store: store.kv.get("a")) is None)  # type: ignore[comparison-overlap]
    server.reader.try_read(lambda store: store.index).bit_length()  # type: ignore[union-attr]


def misuse_query_options(resolver: Resolver, request: r.ServiceSpecificRequest, wait_seconds: float) -> None:
    resolver._query_options("")["alow_stale"] = True  # type: ignore[typeddict-unknown-key]
    r.replace_options(request, alow_stale=True)  # type: ignore[call-arg]
    r.replace_options(request, max_query_time=int(wait_seconds))  # type: ignore[arg-type]
    r.KeyRequest(max_query_time=int(wait_seconds))  # type: ignore[arg-type]


async def misuse_reads_of_a_client(delegate: ClientDelegate, request: r.ServiceSpecificRequest) -> None:
    print((await delegate._read_health(request)).reply.nods)  # type: ignore[attr-defined]


async def read_keys_with_the_catalog(server: ServerContext, rule: CatalogRule[r.KeyRequest, r.IndexedDirEntries]) -> None:
    await server.reader.catalog.read(lambda store: store.kv.get("a"))  # type: ignore[attr-defined]
    await server.reader.catalog.read(lambda store: store.sessions.get("a"))  # type: ignore[attr-defined]
    await server.reader.catalog.read(lambda store: store.feed.list_keys_after(1))  # type: ignore[attr-defined]
    await server.reader.catalog.read(StateStore.has_tombstones, 1)  # type: ignore[arg-type]
    CatalogRule[r.KeyRequest, r.IndexedDirEntries](check=check_get)  # type: ignore[arg-type]
    LongCatalogRead[r.KeyRequest](lambda store, request: store.kv.list_in_chunks(request.key))  # type: ignore[attr-defined]
    server.add_catalog_read(
        methods.KVS_LIST,
        lambda reply: reply.entries,
        lambda store, request: store.kv.list_under(request.key),  # type: ignore[attr-defined]
        rule=rule,
    )


def misuse_protobuf_messages(data: bytes) -> None:
    print(decode(messages.ExchangeReply, data).peer_id)  # type: ignore[attr-defined]
    messages.ExchangeRequest(peer="a")  # type: ignore[call-arg]
    messages.ExchangeRequest(peer_id=1)  # type: ignore[arg-type]


def misuse_cli_replies(client: Client, response: Response) -> None:
    (entry,) = decode_reply(response, list[CheckServiceNode])
    print(entry.node.adress)  # type: ignore[attr-defined]
    print(entry["Node"])  # type: ignore[index]
    print(read_members(client)[0].address)  # type: ignore[attr-defined]
