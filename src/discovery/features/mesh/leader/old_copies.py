"""Copies of entries as writes that the store of release 0.4.0 accepts. Frozen: the next release deletes this with the old rules.

Replication must not end the rollback, and a server of 0.4.0 checks each write against the other entries, also when it replays
the log. It would refuse a splitter that comes before the protocol of its service, and then differ from the other servers. So
`adapt_plan` tries the commands on a store of its own, which judges them by the old rules. If that refuses one, it searches for
another order. If no order passes, it deletes the entries of the connected services and writes them again, within one log entry.
"""

import random
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from msgspec.structs import replace

from discovery.features.mesh.chains.compiler import related_services
from discovery.features.mesh.schema import ConfigEntryChange, MeshConfiguration, needs_space
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.intentions import fits_in_entry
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
from discovery.model.service_kinds import INGRESS_GATEWAY
from discovery.state.config_entries import without_indexes
from discovery.state.store import StateStore

from .entry_changes import (
    MAX_GROUP_BYTES,
    NOTHING,
    Content,
    Contents,
    Group,
    Key,
    index_contents,
    list_changed,
    list_commands,
    without_computed_fields,
)

_DEFAULTS: Final = "service-defaults"
_RESOLVER: Final = "service-resolver"
_PROXY_DEFAULTS: Final = ("proxy-defaults", GLOBAL)
_PROTOCOLS: Final = (*sorted(HTTP_PROTOCOLS), "tcp")
_RANDOM_ORDERS: Final = 10


def adapt_plan(
    plan: list[Group], schema: Schema, local: MeshConfiguration, remote: MeshConfiguration, primary: str
) -> tuple[list[Group], list[str]]:
    """Return `plan`, or other commands with the same result that 0.4.0 accepts. Also describe the entries that they omit."""
    trial = _Trial(schema, local, primary)
    if all(map(trial.execute, plan)):
        return plan, []
    trial.undo_from(0)
    present, wanted = index_contents(local), index_contents(remote)
    # Intentions come first, because they may revoke access.
    refused = trial.write_all(sorted(list_changed(present, wanted), key=lambda key: key[0] != SERVICE_INTENTIONS), wanted)
    links = _find_links(present, wanted)
    failed: set[str] = set()
    for key in sorted(refused, key=lambda key: (key != _PROXY_DEFAULTS, key[0] == INGRESS_GATEWAY)):
        if not trial.write(key, wanted.get(key, NOTHING)):
            services = _find_connected(_list_checked_services(key, wanted, links), links)
            if not services <= failed and not _rebuild(trial, key, services, wanted):
                failed |= services
    errors = trial.write_all(refused, wanted)
    for key in errors:
        if key[0] == SERVICE_INTENTIONS and key in wanted:
            # The former intentions may allow what the new ones deny.
            trial.write(key, _deny_conditional_sources(wanted[key]))
    return trial.groups, [f"{'/'.join(key)} ({error})" for key, error in errors.items()]


def needs_earlier(group: Sequence[Command]) -> bool:
    """Return whether 0.4.0 may refuse a group if an earlier one is missing, for example because the disk had no space for it."""
    checked = (*CHAIN_KINDS, *PROTOCOL_KINDS, "jwt-provider")
    return any(needs_space(each) or (isinstance(each, ConfigEntryChange) and each.request.kind in checked) for each in group)


class _Trial:
    """Store with the local entries and intentions, and with the old rules. `groups` has the commands that it has accepted."""

    def __init__(self, schema: Schema, local: MeshConfiguration, datacenter: str) -> None:
        self._schema = schema
        self._local = local
        self._datacenter = datacenter
        self._error = ""
        self.groups: list[Group] = []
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

    def write_all(self, keys: Iterable[Key], contents: Contents) -> dict[Key, str]:
        """Write or delete `keys` in any order that the store accepts. Return the errors of those that it never accepts."""
        pending = list(keys)
        while True:
            errors = {key: self._error for key in pending if not self.write(key, contents.get(key, NOTHING))}
            if len(errors) == len(pending):
                return errors
            pending = list(errors)

    def write(self, key: Key, content: Content) -> bool:
        """Give `key` this content, with one group of commands. Return whether the store has accepted all of them."""
        rows, own = self._intentions.table.rows, []
        if key[0] == SERVICE_INTENTIONS:
            own = self._intentions.with_id(key[1]) if key[1] else [row for row in rows.values() if not fits_in_entry(row)]
        before = Content(without_indexes(self.find(*key) or {}), {row.id: without_computed_fields(row) for row in own})
        return self.execute(list_commands(key, before, content, rows, self._datacenter))

    def execute(self, group: Group) -> bool:
        """Apply commands, and return whether the store has accepted all. Skip those that follow a refused entry."""
        accepted: Group = []
        for command in group:
            (result,) = self._store.apply([replace(command, is_admitted=False)])
            if not isinstance(result, DiscoveryError):
                accepted.append(command)
                continue
            self._error = result.text
            if isinstance(command, ConfigEntryChange):
                break
        if accepted:
            self.groups.append(accepted)
        return len(accepted) == len(group)


# --- Entries that the store accepts in no order ---


def _rebuild(trial: _Trial, refused: Key, services: set[str], wanted: Contents) -> bool:
    """Write `refused` and all entries of `services` again, as one group. Return False, and change nothing, if that fails."""
    start = len(trial.groups)
    targets = {
        name: {target for kind in CHAIN_KINDS for target in _list_targets(wanted.get((kind, name), NOTHING).entry)}
        for name in sorted(services)
    }
    rng = random.Random(0)
    first = _sort_targets_first(targets)
    # Valid chains need their targets first. Chains that their targets have made invalid must be there before them.
    for order in (first, first[::-1], *(rng.sample(first, len(first)) for _ in range(_RANDOM_ORDERS))):
        is_complete = _write_again(trial, refused, {name: targets[name] for name in order}, wanted)
        group = list(chain.from_iterable(trial.groups[start:]))
        if is_complete and len(encode_block(group)) <= MAX_GROUP_BYTES:
            trial.groups[start:] = [group]
            return True
        trial.undo_from(start)
    return False


def _write_again(trial: _Trial, refused: Key, targets: Mapping[str, set[str]], wanted: Contents) -> bool:
    """Delete the chains of the services in `targets`, and write their entries in this order. Return whether all were accepted.

    The store checks a gateway only when it is written, and a chain only when a direct neighbour changes. So the primary
    datacenter may have entries that fit only former versions of others. Temporary entries take the place of those versions.
    """

    def list_keys(*kinds: str) -> list[Key]:
        return [(kind, name) for kind in kinds for name in targets]

    chains = list_keys(*CHAIN_KINDS)
    entries = [*(trial.find(*key) for key in chains), *(wanted.get(key, NOTHING).entry for key in chains)]
    subsets: dict[str, Any] = {name: {} for name in sorted(_list_subsets(entries))}

    def write_temporary(services: Iterable[str], protocol: str = "") -> None:
        for name in sorted(services):
            if protocol:
                trial.write((_DEFAULTS, name), Content({"Kind": _DEFAULTS, "Name": name, "Protocol": protocol}))
            trial.write((_RESOLVER, name), Content({"Kind": _RESOLVER, "Name": name, "Subsets": subsets}))

    remaining = trial.write_all([*list_keys(SERVICE_INTENTIONS), *chains], {})
    for protocol in _PROTOCOLS:
        if remaining:
            write_temporary({target for key in remaining for target in _list_targets(trial.find(*key))}, protocol)
            remaining = trial.write_all(chains, {})

    for service, protocol in _list_listened(wanted.get(refused, NOTHING).entry):
        write_temporary([service], protocol)
    if refused[0] not in (SERVICE_INTENTIONS, *CHAIN_KINDS):
        trial.write(refused, wanted.get(refused, NOTHING))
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


def _find_links(*states: Contents) -> dict[str, set[str]]:
    """Return the neighbours of each service that has a chain in one of `states`, in both directions."""
    links: dict[str, set[str]] = {}
    for (kind, name), content in chain.from_iterable(state.items() for state in states):
        if kind in CHAIN_KINDS:
            for other in (name, *_list_targets(content.entry)):
                links.setdefault(name, set()).add(other)
                links.setdefault(other, set()).add(name)
    return links


def _list_checked_services(key: Key, wanted: Contents, links: Mapping[str, set[str]]) -> list[str]:
    """Return the services whose entries the store checks when `key` is written."""
    if key == _PROXY_DEFAULTS:
        return list(links)
    return [name for name, _ in _list_listened(wanted.get(key, NOTHING).entry)] or [key[1]]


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


def _deny_conditional_sources(content: Content) -> Content:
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
