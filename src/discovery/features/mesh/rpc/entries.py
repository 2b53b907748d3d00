"""Endpoints for config entries, discovery chains and intentions. The error texts are Consul's."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Never

import msgspec
from msgspec.structs import replace

from discovery.acl.authorizer import ALLOW_ALL
from discovery.acl.permissions import INTENTION, SERVICE
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest, NotFound, RequestFailed
from discovery.base.identifiers import fold
from discovery.features.mesh import schema
from discovery.features.mesh.ca.identity import trust_domain
from discovery.features.mesh.chains.compiler import NO_TRUST_DOMAIN
from discovery.features.mesh.chains.records import Chain, ChainOverrides
from discovery.features.mesh.entry_threads import compute_for
from discovery.features.mesh.leader.entry_replication import EntryReplicator
from discovery.features.mesh.leader.entry_writer import EntryWriter
from discovery.features.mesh.leader.primary import PrimaryDatacenter
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.intentions import pair_key, with_defaults
from discovery.model.mesh.config_entries import FIXED_NAMES, SERVICE_INTENTIONS
from discovery.model.mesh.peers import MeshPeer
from discovery.model.query_results import QueryResult
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.server.access.call import OPERATOR_WRITE, READ, Rule, keep, requires
from discovery.server.context import ServerContext
from discovery.server.execution.filter_and_sort import FilterAndSort, filter_rows
from discovery.server.leader.primary import NotPrimary
from discovery.state.lookup import require_uuid
from discovery.state.store import StateStore
from discovery.syntax.duration import Duration, decode_duration
from discovery.syntax.filters.evaluation import compile_filter
from discovery.tasks import in_batches, load_module, runtime
from discovery.tasks.filtering import load_parser
from discovery.validation.services import format_errors
from discovery.wire.consul_forms import check_field

from . import access, peers

_Normalize = Callable[[str, str, Any, Any], tuple[str, dict[str, Any]]]
"""Type of `entries.rules.normalize_config_entry`, which is loaded with the first write."""


def install(server: ServerContext, writer: EntryWriter, primary: PrimaryDatacenter | None) -> None:
    """Add the methods. `primary` is None in the primary datacenter."""
    replicator = None if primary is None else EntryReplicator(server, primary)
    if replicator is not None:
        server.add_leader_task(replicator.run)

    def add_write[Reply, Write: r.ConfigEntryRequest | schema.IntentionRequest](
        method: Method[Write, Reply],
        write: Callable[[ServerContext, EntryWriter, Write], Awaitable[Reply]],
        *,
        rule: Rule[Write, Reply],
    ) -> None:
        async def handle(request: Write) -> Reply:
            write_here = partial(write, server, writer, request)
            if replicator is None:
                return await write_here()
            # The primary datacenter may run Consul or an earlier release. It would store the protection, and send it back.
            await load_module("discovery.features.mesh.entries.admission")
            from discovery.features.mesh.entries import admission

            await server.reader.read(admission.refuse_added_protections, request)
            return await replicator.write(method, request, write_here)

        server.add_endpoint(method, handle, rule=rule, is_write=method.write)

    entry_change: Rule[r.ConfigEntryRequest, Never] = Rule(check=access.check_entry_change, redact=access.redact_entry_error)
    add_write(schema.CONFIG_ENTRY_APPLY, _write_entry, rule=entry_change)
    # A method of its own, because an older server would ignore a new field of the request and execute the write.
    add_write(schema.CONFIG_ENTRY_VALIDATE, _try_entry, rule=entry_change)
    server.add_read(
        schema.CONFIG_ENTRY_NAMES,
        lambda reply: reply.entries,
        lambda s, q: s.feature(MeshState).list_entry_names(q.name),
        rule=Rule(filter=access.filter_entries),
    )
    server.add_read(
        schema.CONFIG_ENTRY_LIST,
        lambda reply: reply.entries,
        lambda s, q: s.feature(MeshState).list_entries(q.kind) if q.kind else s.feature(MeshState).list_all_kinds(),
        rule=Rule(filter=access.filter_entries),
        filter_and_sort=FilterAndSort(_filter_entries),
    )
    server.add_read(
        schema.DISCOVERY_CHAIN_GET,
        lambda reply: reply.chain,
        _read_chain,
        rule=Rule(check=requires(SERVICE, READ, lambda request: request.name), filter=access.filter_chain),
    )
    add_write(schema.INTENTION_APPLY, _write_intention, rule=Rule(check=access.check_intention_change))
    server.add_read(
        schema.INTENTION_LIST,
        lambda reply: reply.intentions,
        lambda s, q: s.feature(MeshState).intentions.list_all(),
        rule=Rule(filter=keep(lambda reply: reply.intentions, access.sees_intention, INTENTION)),
        filter_and_sort=FilterAndSort(filter_rows(lambda reply: reply.intentions, schema.Intention)),
    )
    server.add_endpoint(schema.INTENTION_GET, partial(_get, server), rule=Rule(filter=access.filter_intention), allow_stale=True)
    server.add_endpoint(
        schema.INTENTION_MATCH,
        partial(_match, server),
        rule=Rule(check=access.check_match, filter=access.filter_matches),
        allow_stale=True,
    )
    server.add_endpoint(
        schema.INTENTION_CHECK, partial(_check, server), rule=Rule(check=access.check_connection), allow_stale=True
    )
    # A filtered reply would make a secondary datacenter delete the intentions that its token cannot see.
    server.add_endpoint(schema.INTERNAL_MESH_CONFIGURATION, partial(_read_all, server, primary), rule=OPERATOR_WRITE)


# --- Writes ---


async def _write_entry(server: ServerContext, writer: EntryWriter, request: r.ConfigEntryRequest) -> bool:
    result = await writer.write(await _prepare_entry_change(server, request))
    for hook in server.hooks.after_mesh_write:
        await hook()
    return result


async def _try_entry(server: ServerContext, writer: EntryWriter, request: r.ConfigEntryRequest) -> schema.ConfigEntryLocation:
    """Raise the error that the write would have, and change nothing."""
    command = await _prepare_entry_change(server, request)
    await writer.check(command)
    return schema.ConfigEntryLocation(kind=request.kind, name=command.request.name, datacenter=server.options.datacenter)


async def _write_intention(server: ServerContext, writer: EntryWriter, request: schema.IntentionRequest) -> str:
    normalize = await _load_normalize()
    await server.reader.read(_refuse_fixed_fields, request)
    if request.op == "delete" and (intention := request.intention) is not None and not request.is_by_name:
        # An unknown ID needs no permission, so it must not reach the log.
        await server.dispatcher.wait_until_readable()
        await server.reader.read(lambda store: store.feature(MeshState).intentions.require_existing(intention.id, "delete"))
    result = await writer.write(await compute_for(request.intention, _validate_intention, normalize, request))
    for hook in server.hooks.after_mesh_write:
        await hook()
    return result


async def _load_normalize() -> _Normalize:
    await load_module("discovery.features.mesh.entries.rules")
    from discovery.features.mesh.entries.rules import normalize_config_entry

    return normalize_config_entry


async def _prepare_entry_change(server: ServerContext, request: r.ConfigEntryRequest) -> schema.ConfigEntryChange:
    if request.op in ("delete", "delete-cas"):
        name = FIXED_NAMES.get(request.kind, request.name)
        # After a success, the caller would believe that the only entry of this kind is gone.
        if request.name and fold(request.name) != fold(name):
            raise InvalidRequest(f'invalid name ("{request.name}"), only "{name}" is supported')
        return schema.ConfigEntryChange(replace(request, token="", name=name))
    normalize = await _load_normalize()
    stored = await server.reader.read(lambda store: store.config_entries.find(request.kind, request.name))
    name, entry = await compute_for(request.entry, normalize, request.kind, request.name, request.entry or {}, stored)
    return schema.ConfigEntryChange(replace(request, token="", name=name, entry=entry))


def _validate_intention(normalize: _Normalize, request: schema.IntentionRequest) -> schema.IntentionChange:
    intention = request.intention
    if intention is None:
        raise InvalidRequest("Must provide an intention")
    now = runtime.now().isoformat().replace("+00:00", "Z")
    intention = replace(intention, updated_at=now, jwt=None)
    if request.op == "create":
        if intention.id:
            raise InvalidRequest("ID must be empty when creating a new intention")
        intention = replace(intention, id=runtime.create_uuid(), created_at=now)
    elif request.op == "upsert":
        intention = _normalize_named_intention(normalize, intention)
    return schema.IntentionChange(replace(request, token="", intention=intention))


def _refuse_fixed_fields(store: StateStore, request: schema.IntentionRequest) -> None:
    """Reject a change of the destination, or of the JWT requirement that all its intentions share."""
    intention = request.intention
    if intention is None or request.op == "delete":
        return
    stored = store.feature(MeshState).intentions.get(intention.id).value if request.op == "update" else None
    if stored is not None and pair_key(stored)[1] != pair_key(with_defaults(intention))[1]:
        raise InvalidRequest("the destination of an intention cannot be changed: create a new intention, and delete this one")
    entry = store.config_entries.find(SERVICE_INTENTIONS, intention.destination_name) or {}
    if intention.jwt and intention.jwt != entry.get("JWT"):
        raise InvalidRequest("JWT must be omitted or unchanged. Set it in the service-intentions entry.")


def _normalize_named_intention(normalize: _Normalize, intention: schema.Intention) -> schema.Intention:
    """Validate the permissions of an intention; the admission checks the rest. Drop its ID, because the names select it."""
    if not intention.has_local_source:
        raise InvalidRequest(format_errors(["SourcePeer and SourceSamenessGroup can only be set in a service-intentions entry"]))
    if not intention.permissions:
        return replace(intention, id="")
    source = {"Name": intention.source_name, "Action": intention.action, "Permissions": intention.permissions}
    try:
        _, entry = normalize(SERVICE_INTENTIONS, intention.destination_name, {"Sources": [source]}, None)
    except RequestFailed as error:
        raise InvalidRequest(format_errors([error.text])) from None
    return replace(intention, id="", permissions=entry["Sources"][0].get("Permissions"))


# --- Reads ---


async def _filter_entries(request: r.ConfigEntryQuery, reply: r.IndexedConfigEntries) -> r.IndexedConfigEntries:
    await load_module("discovery.features.mesh.entries.kinds")
    from discovery.features.mesh.entries.kinds import KINDS

    entry_type = KINDS.get(request.kind)
    if entry_type is None:
        raise InvalidRequest(f"filtering not supported for config entry kind={request.kind}")
    await load_parser()
    matches = compile_filter(request.filter, entry_type)
    to_record = partial(msgspec.convert, type=entry_type, dec_hook=decode_duration)
    return replace(
        reply, entries=[each async for batch in in_batches(reply.entries) for each in batch if matches(to_record(each))]
    )


def _read_chain(store: StateStore, q: schema.DiscoveryChainRequest) -> QueryResult[Chain]:
    check_field("EvaluateInNamespace", q.evaluate_in_namespace)
    ca = store.feature(MeshState).connect_ca.ca()
    domain = NO_TRUST_DOMAIN if ca.value is None else trust_domain(ca.value.cluster_id)
    chain = store.feature(MeshState).chains.compile(q.name, q.evaluate_in_datacenter or q.datacenter, _overrides(q), domain)
    addresses = store.catalog.virtual_ips.get(q.name)
    value = chain.value
    row = addresses.value
    if row is not None:
        value = replace(value, auto_virtual_ips=[row.address], manual_virtual_ips=list(row.manual) or None)
    index = max(chain.index, ca.index, addresses.index)
    return QueryResult(index, value, (*chain.topics, *ca.topics, *addresses.topics))


def _overrides(q: schema.DiscoveryChainRequest) -> ChainOverrides:
    return ChainOverrides(
        override_mesh_gateway=q.override_mesh_gateway,
        override_protocol=q.override_protocol,
        override_connect_timeout=Duration(q.override_connect_timeout),
    )


async def _get(server: ServerContext, request: schema.IntentionQueryRequest) -> schema.IndexedIntentions:
    require_uuid(request.intention_id, "intention")
    result = await server.blocking_queries.run_request(
        request, lambda store: store.feature(MeshState).intentions.get(request.intention_id)
    )
    if result.value is None:
        raise NotFound("Intention not found", kind=ErrorKind.INTENTION_NOT_FOUND)
    return server.build_reply(schema.IndexedIntentions, request, result.index or 1, intentions=[result.value])


async def _match(server: ServerContext, request: schema.IntentionQueryRequest) -> schema.IndexedIntentionMatches:
    match = request.match
    if match is None:
        raise InvalidRequest("must provide match criteria")
    # In the middle of a replay, a stale read would miss denials.
    await server.replica.finish_replay()
    services = [entry.service for entry in match.entries]

    def read(store: StateStore) -> QueryResult[tuple[list[list[schema.Intention]], list[MeshPeer]]]:
        matches = store.feature(MeshState).intentions.match(match.type, services)
        if not request.peers_for:
            return peers.join_results((matches.value, []), matches)
        callers = peers.read_callers(store, request.peers_for, server.options.datacenter)
        return peers.join_results((matches.value, callers.value), matches, callers)

    result = await server.blocking_queries.run_request(request, read)
    (found, callers) = result.value
    denies = not server.options.access.connects_by_default(ALLOW_ALL, is_denied_by_servers=False)
    return server.build_reply(
        schema.IndexedIntentionMatches, request, result.index or 1, matches=found, denies_by_default=denies, peers=callers or None
    )


async def _check(server: ServerContext, request: schema.IntentionQueryRequest) -> schema.IntentionCheckResponse:
    """Return whether a connection is allowed."""
    check = request.check
    if check is None:
        raise InvalidRequest("must provide check criteria")
    if check.source_type not in ("", "consul"):
        raise InvalidRequest(f'unsupported SourceType: "{check.source_type}"')
    await server.replica.finish_replay()
    allowed = await server.reader.read(lambda store: store.feature(MeshState).intentions.allows(check.source, check.destination))
    if allowed is None:
        identity = await server.identities.resolve(request.token)
        allowed = server.options.access.connects_by_default(identity.authorizer, is_denied_by_servers=False)
    return server.build_reply(schema.IntentionCheckResponse, request, 0, allowed=allowed)


async def _read_all(
    server: ServerContext, primary: PrimaryDatacenter | None, request: DCSpecificRequest
) -> schema.MeshConfiguration:
    """Return all entries and intentions, which secondary datacenters copy."""
    if primary is not None:
        raise NotPrimary(primary.name)
    result = await server.blocking_queries.run_request(request, lambda store: store.feature(MeshState).read_configuration())
    return replace(result.value, index=result.index or 1)
