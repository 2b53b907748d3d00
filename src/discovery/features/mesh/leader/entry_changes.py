"""Comparison of the configuration entries and intentions of a secondary datacenter with those of the primary one.

The store checks each write against the other entries, and the previous release must be able to replay the log, so a copy cannot
skip the checks. `plan_changes` therefore searches for writes that pass them, on a store of its own. If no order of the changes
does, it deletes the entries of the connected services and writes them again, within one log entry.
"""

import random
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest, MeshConfiguration
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.chain_compiler import related_services
from discovery.features.mesh.state.entry_limits import check_change
from discovery.features.mesh.state.intentions import fits_in_entry, pair_key
from discovery.model.commands import Command, encode_block
from discovery.model.config_entries import (
    CHAIN_KINDS,
    GLOBAL,
    HTTP_PROTOCOLS,
    PROTOCOL_KINDS,
    SERVICE_INTENTIONS,
    WILDCARD,
    ConfigEntry,
)
from discovery.model.errors import DiscoveryError
from discovery.model.feature import Schema
from discovery.model.identifiers import fold
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_rules import INGRESS_GATEWAY
from discovery.state.config_entries import without_indexes
from discovery.state.store import StateStore

LOCAL_KIND: Final = "exported-services"
"""Kind that each datacenter has for itself, as in Consul."""

_Key = tuple[str, str]
"""Kind and folded name."""

_DEFAULTS: Final = "service-defaults"
_RESOLVER: Final = "service-resolver"
_PROXY_DEFAULTS: Final = ("proxy-defaults", GLOBAL)
_OTHER_NAMESPACES: Final = (SERVICE_INTENTIONS, "")
"""Key of the intentions that no entry shows."""
_PROTOCOLS: Final = (*sorted(HTTP_PROTOCOLS), "tcp")
_RANDOM_ORDERS: Final = 10
_MAX_GROUP_BYTES: Final = 32 << 20
"""Half of the largest message between servers."""


class _Content(NamedTuple):
    """Entry without its indexes. A write of `service-intentions` removes the intentions with an ID, so they belong to it."""

    entry: ConfigEntry
    intentions: Mapping[str, Intention] = {}


_NOTHING: Final = _Content({})
_Contents = Mapping[_Key, _Content]


class CopyPlan(NamedTuple):
    """Commands in order, in `groups` that must each be in one log entry. `refused` describes what they do not copy."""

    groups: list[list[Command]]
    refused: list[str]


def plan_changes(schema: Schema, local: MeshConfiguration, remote: MeshConfiguration, primary: str) -> CopyPlan:
    """Return the commands that make `local` equal to `remote`. Chains are checked as in the datacenter `primary`."""
    present, wanted = _index_contents(local), _index_contents(remote)
    # Intentions come first, because they may revoke access.
    keys = sorted({*present, *wanted}, key=lambda key: (key[0] != SERVICE_INTENTIONS, key))
    changed = [key for key in keys if present.get(key) != wanted.get(key)]
    if not changed:
        return CopyPlan([], [])
    trial = _Trial(schema, local, primary)
    refused = trial.write_all(changed, wanted)
    links = _find_links(present, wanted)
    failed: set[str] = set()
    for key in sorted(refused, key=lambda key: (key != _PROXY_DEFAULTS, key[0] == INGRESS_GATEWAY)):
        if not trial.write(key, wanted.get(key, _NOTHING)):
            services = _find_connected(_list_checked_services(key, wanted, links), links)
            if not services <= failed and not _rebuild(trial, key, services, wanted):
                failed |= services
    errors = trial.write_all(refused, wanted)
    for key in errors:
        if key[0] == SERVICE_INTENTIONS and key in wanted:
            # The former intentions may allow what the new ones deny.
            trial.write(key, _deny_conditional_sources(wanted[key]))
    return CopyPlan(trial.groups, [f"{'/'.join(key)} ({error})" for key, error in errors.items()])


class _Trial:
    """Store with the local entries and intentions. `groups` has the commands that it has accepted."""

    def __init__(self, schema: Schema, local: MeshConfiguration, datacenter: str) -> None:
        self._schema = schema
        self._local = local
        self._datacenter = datacenter
        self._error = ""
        self.groups: list[list[Command]] = []
        self.undo_from(0)

    def undo_from(self, position: int) -> None:
        """Return to the state after the first `position` groups."""
        del self.groups[position:]
        self._store = StateStore(self._schema)
        state = self._store.feature(MeshState)
        self._intentions = state.intentions
        state.sections()["config_entries"].load(self._local.entries)
        state.sections()["intentions"].load([row for row in self._local.intentions if row.id])
        self._store.apply(list(chain.from_iterable(self.groups)))

    def find(self, kind: str, name: str) -> ConfigEntry | None:
        return self._store.config_entries.get_stored(kind, name).value

    def write_all(self, keys: Iterable[_Key], contents: _Contents) -> dict[_Key, str]:
        """Write or delete `keys` in any order that the store accepts. Return the errors of those that it never accepts."""
        pending = list(keys)
        while True:
            errors = {key: self._error for key in pending if not self.write(key, contents.get(key, _NOTHING))}
            if len(errors) == len(pending):
                return errors
            pending = list(errors)

    def write(self, key: _Key, content: _Content) -> bool:
        """Give `key` this content, with one group of commands. Return whether the store has accepted all of them."""
        group: list[Command] = []
        is_accepted = True
        if without_indexes(self.find(*key) or {}) != content.entry:
            operation, name = ("upsert", content.entry["Name"]) if content.entry else ("delete", key[1])
            entry = dict(content.entry) or None
            request = ConfigEntryRequest(datacenter=self._datacenter, op=operation, kind=key[0], name=name, entry=entry)
            is_accepted = self._fits_limits(request) and self._execute(ConfigEntryChange(request), group)
        if is_accepted and key[0] == SERVICE_INTENTIONS:
            for command in self._change_intentions(key, content.intentions):
                is_accepted &= self._execute(command, group)
        if group:
            self.groups.append(group)
        return is_accepted

    def _change_intentions(self, key: _Key, wanted: Mapping[str, Intention]) -> list[Command]:
        rows = self._intentions.table.rows
        own = self._intentions.with_id(key[1]) if key[1] else [row for row in rows.values() if not fits_in_entry(row)]
        # An ID may come from another destination.
        present = {row.id: _without_computed_fields(row) for row in (*own, *(rows[each] for each in wanted if each in rows))}
        deleted = [row for row in present.values() if row.id not in wanted or pair_key(wanted[row.id]) != pair_key(row)]
        written = [row for row in wanted.values() if present.get(row.id) != row]
        changes = [*(("delete", row) for row in deleted), *(("create", row) for row in written)]
        return [IntentionChange(IntentionRequest(op=operation, intention=row)) for operation, row in changes]

    def _fits_limits(self, request: ConfigEntryRequest) -> bool:
        """Return whether the chains stay within their limits, which a primary datacenter of another release does not have.

        Other kinds are always copied, because their former content may allow what the new one denies.
        """
        try:
            if request.kind in (*CHAIN_KINDS, *PROTOCOL_KINDS):
                deque(check_change(self._store.feature(MeshState).chains, request), maxlen=0)
        except DiscoveryError as error:
            self._error = error.text
            return False
        return True

    def _execute(self, command: Command, group: list[Command]) -> bool:
        (result,) = self._store.apply([command])
        if isinstance(result, DiscoveryError):
            self._error = result.text
            return False
        group.append(command)
        return True


# --- Entries that the store accepts in no order ---


def _rebuild(trial: _Trial, refused: _Key, services: set[str], wanted: _Contents) -> bool:
    """Write `refused` and all entries of `services` again, as one group. Return False, and change nothing, if that fails."""
    start = len(trial.groups)
    targets = {
        name: {target for kind in CHAIN_KINDS for target in _list_targets(wanted.get((kind, name), _NOTHING).entry)}
        for name in sorted(services)
    }
    rng = random.Random(0)
    first = _sort_targets_first(targets)
    # Valid chains need their targets first. Chains that their targets have made invalid must be there before them.
    for order in (first, first[::-1], *(rng.sample(first, len(first)) for _ in range(_RANDOM_ORDERS))):
        is_complete = _write_again(trial, refused, {name: targets[name] for name in order}, wanted)
        group = list(chain.from_iterable(trial.groups[start:]))
        if is_complete and len(encode_block(group)) <= _MAX_GROUP_BYTES:
            trial.groups[start:] = [group]
            return True
        trial.undo_from(start)
    return False


def _write_again(trial: _Trial, refused: _Key, targets: Mapping[str, set[str]], wanted: _Contents) -> bool:
    """Delete the chains of the services in `targets`, and write their entries in this order. Return whether all were accepted.

    The store checks a gateway only when it is written, and a chain only when a direct neighbour changes. So the primary
    datacenter may have entries that fit only former versions of others. Temporary entries take the place of those versions.
    """

    def list_keys(*kinds: str) -> list[_Key]:
        return [(kind, name) for kind in kinds for name in targets]

    chains = list_keys(*CHAIN_KINDS)
    entries = [*(trial.find(*key) for key in chains), *(wanted.get(key, _NOTHING).entry for key in chains)]
    subsets: dict[str, Any] = {name: {} for name in sorted(_list_subsets(entries))}

    def write_temporary(services: Iterable[str], protocol: str = "") -> None:
        for name in sorted(services):
            if protocol:
                trial.write((_DEFAULTS, name), _Content({"Kind": _DEFAULTS, "Name": name, "Protocol": protocol}))
            trial.write((_RESOLVER, name), _Content({"Kind": _RESOLVER, "Name": name, "Subsets": subsets}))

    remaining = trial.write_all([*list_keys(SERVICE_INTENTIONS), *chains], {})
    for protocol in _PROTOCOLS:
        if remaining:
            write_temporary({target for key in remaining for target in _list_targets(trial.find(*key))}, protocol)
            remaining = trial.write_all(chains, {})

    for service, protocol in _list_listened(wanted.get(refused, _NOTHING).entry):
        write_temporary([service], protocol)
    if refused[0] not in (SERVICE_INTENTIONS, *CHAIN_KINDS):
        trial.write(refused, wanted.get(refused, _NOTHING))
    trial.write_all(list_keys(_RESOLVER), {})
    trial.write_all(list_keys(_DEFAULTS), wanted)
    unwritten = set(targets)
    write_temporary(set[str]().union(*targets.values()))
    for name, own_targets in targets.items():
        unwritten.remove(name)
        keys = [(kind, name) for kind in (*CHAIN_KINDS, _DEFAULTS)]
        for protocol in _PROTOCOLS:
            if not trial.write_all(keys, wanted):
                break
            write_temporary(own_targets & unwritten, protocol)
        else:
            trial.write_all(keys, wanted)
    return not trial.write_all([refused, *list_keys(_DEFAULTS, *CHAIN_KINDS, SERVICE_INTENTIONS)], wanted)


def _list_targets(entry: ConfigEntry | None) -> set[str]:
    """Return the folded names of the other services to which a router, splitter or resolver refers."""
    return set(map(fold, related_services(entry))) - {fold(entry["Name"])} if entry else set()


def _list_listened(entry: ConfigEntry) -> list[tuple[str, str]]:
    """Return the folded names of the services of an ingress gateway, with the protocols of their listeners."""
    listeners = entry.get("Listeners") or () if entry.get("Kind") == INGRESS_GATEWAY else ()
    pairs = ((service["Name"], listener["Protocol"]) for listener in listeners for service in listener.get("Services") or ())
    return [(fold(name), protocol) for name, protocol in pairs if name != WILDCARD]


def _list_subsets(value: object) -> set[str]:
    """Return the names of the subsets to which any part of `value` refers."""
    if isinstance(value, Mapping):
        return {value.get("ServiceSubset") or ""} - {""} | _list_subsets(list(value.values()))
    return {name for part in value for name in _list_subsets(part)} if isinstance(value, list) else set()


def _find_links(*states: _Contents) -> dict[str, set[str]]:
    """Return the neighbours of each service that has a chain in one of `states`, in both directions."""
    links: dict[str, set[str]] = {}
    for (kind, name), content in chain.from_iterable(state.items() for state in states):
        if kind in CHAIN_KINDS:
            for other in (name, *_list_targets(content.entry)):
                links.setdefault(name, set()).add(other)
                links.setdefault(other, set()).add(name)
    return links


def _list_checked_services(key: _Key, wanted: _Contents, links: Mapping[str, set[str]]) -> list[str]:
    """Return the services whose entries the store checks when `key` is written."""
    if key == _PROXY_DEFAULTS:
        return list(links)
    return [name for name, _ in _list_listened(wanted.get(key, _NOTHING).entry)] or [key[1]]


def _find_connected(services: list[str], links: Mapping[str, set[str]]) -> set[str]:
    found, added = set[str](), set(services)
    while added:
        found |= added
        added = {other for name in added for other in links.get(name, ())} - found
    return found


def _sort_targets_first(targets: Mapping[str, set[str]]) -> list[str]:
    """Return each service after its targets, unless they form a cycle. This is the postorder of a depth-first search."""
    finished: list[str] = []
    seen: set[str] = set()
    stack = [(name, False) for name in targets]
    while stack:
        name, is_finished = stack.pop()
        if is_finished:
            finished.append(name)
        elif name not in seen:
            seen.add(name)
            stack += [(name, True), *((other, False) for other in sorted(targets[name]))]
    return finished


def _deny_conditional_sources(content: _Content) -> _Content:
    """Return intentions that need no protocol and no JWT provider, and that allow no more than `content`."""
    if not content.entry:
        return content
    sources = [
        {**_without(source, "Permissions"), "Action": "deny"} if source.get("Permissions") or content.entry.get("JWT") else source
        for source in content.entry["Sources"]
    ]
    return content._replace(entry={**_without(content.entry, "JWT"), "Sources": sources})


def _without(values: Mapping[str, Any], omitted: str) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name != omitted}


# --- Comparison ---


def describe_lost(local: MeshConfiguration, wanted: MeshConfiguration) -> list[str]:
    """Describe the local intentions and entries that `wanted` removes or changes."""
    entries = index_entries(wanted)
    lost = [
        key
        for key, entry in index_entries(local).items()
        if (entry != entries.get(key) if key[0] != SERVICE_INTENTIONS else entry.get("JWT") != entries.get(key, {}).get("JWT"))
    ]
    return [*map(describe_intention, find_lost_intentions(local, wanted)), *map("/".join, lost)]


def find_lost_intentions(local: MeshConfiguration, remote: MeshConfiguration) -> list[Intention]:
    """Return the local intentions for which `remote` has another decision, or none."""
    wanted = {pair_key(row): (row.source_name, row.action, row.permissions) for row in remote.intentions}
    return [row for row in local.intentions if wanted.get(pair_key(row)) != (row.source_name, row.action, row.permissions)]


def describe_intention(intention: Intention) -> str:
    return f"{intention.source_name} => {intention.destination_name} ({intention.action or 'permissions'})"


def index_entries(configuration: MeshConfiguration) -> dict[_Key, ConfigEntry]:
    entries = (entry for entry in configuration.entries if entry["Kind"] != LOCAL_KIND)
    return {(entry["Kind"], fold(entry["Name"])): without_indexes(entry) for entry in entries}


def _index_contents(configuration: MeshConfiguration) -> _Contents:
    entries = index_entries(configuration)
    intentions: dict[_Key, dict[str, Intention]] = {}
    for row in configuration.intentions:
        if row.id:
            key = (SERVICE_INTENTIONS, fold(row.destination_name)) if fits_in_entry(row) else _OTHER_NAMESPACES
            intentions.setdefault(key, {})[row.id] = _without_computed_fields(row)
    return {key: _Content(entries.get(key, {}), intentions.get(key, {})) for key in (*entries, *intentions)}


def _without_computed_fields(row: Intention) -> Intention:
    return replace(row, hash=b"", create_index=0, modify_index=0)
