"""Translation of operator requests into range table updates. Invalid requests raise `InvalidRequest` or `NotFound`."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, NotFound
from discovery.base.identifiers import fold
from discovery.features.ranges.schema import Range, RangedPrefix, RangeTable
from discovery.features.ranges.schema.control import REPLICA_COUNTS, CreateRequest, UpdateRequest
from discovery.features.ranges.schema.spans import MAX_BOUNDARY_BYTES, is_too_long, key_group
from discovery.model.deregister_everywhere import MARKER_PREFIX

from .actions import MAX_REPLICAS_PER_PROCESS, count_free_replicas, put_prefix
from .survey import RangeView, ServerView, Survey

MAX_DEPTH: Final = 8
MAX_BOUNDARIES: Final = 64
MIN_SPLIT_SIZE: Final = 64 << 10
DEFAULT_SPLIT_SIZE: Final = 64 << 20
_MAX_SIZE: Final = (1 << 63) - 1


def create_prefix(survey: Survey, request: CreateRequest, *, voters: int) -> RangeTable:
    """Return the table with a new prefix. `voters` is the number of voters in the main group, which holds the keys until now."""
    table = survey.table
    name = request.prefix
    _require_no_restore(table)
    _validate_name(name)
    for other in table.prefixes:
        if other.prefix == name:
            advice = (
                "is being deleted. Wait for the deletion to finish" if other.deleting else 'exists. Change it with "range update"'
            )
            raise InvalidRequest(f'Ranged prefix "{name}" {advice}.')
        if name.startswith(other.prefix) or other.prefix.startswith(name):
            raise InvalidRequest(f'Prefix "{name}" overlaps the ranged prefix "{other.prefix}". Ranged prefixes cannot nest.')
    replicas = _match_failure_tolerance(voters) if request.replicas is None else request.replicas
    prefix = RangedPrefix(
        prefix=name, depth=request.depth, replicas=replicas, max_size=request.max_size, split_size=request.split_size
    )
    prefix = _complete_settings(replace(prefix, follows_main_group=request.replicas is None))
    _require_servers(survey, prefix.replicas)
    table = replace(table, prefixes=tuple(sorted((*table.prefixes, prefix), key=lambda each: each.prefix)))
    _require_capacity(survey, table)
    return table


def _match_failure_tolerance(voters: int) -> int:
    """Return the fewest replicas that survive as many failures as a group of `voters`, or else the maximum."""
    return next((count for count in REPLICA_COUNTS if count // 2 >= (voters - 1) // 2), REPLICA_COUNTS[-1])


def choose_replica_count(survey: Survey, prefix: RangedPrefix) -> int:
    """Return the number of replicas that a prefix should have now."""
    if not prefix.follows_main_group or prefix.deleting:
        return prefix.replicas
    wanted = _match_failure_tolerance(sum(each.is_voter and not survey.is_vacated(each.id) for each in survey.servers.values()))
    # A failure alone never lowers the count, because that would cost more tolerance than the failure did.
    return wanted if wanted < prefix.replicas or _count_usable(survey) >= wanted else prefix.replicas


def update_prefix(survey: Survey, request: UpdateRequest) -> RangeTable:
    old = _get_prefix(survey.table, request.prefix)
    settings = {"replicas": request.replicas, "max_size": request.max_size, "split_size": request.split_size}
    new = replace(old, **{name: value for name, value in settings.items() if value is not None})
    new = _complete_settings(replace(new, follows_main_group=old.follows_main_group and request.replicas is None))
    if new.replicas > old.replicas:
        _require_servers(survey, new.replicas)
    return put_prefix(survey.table, new)


def delete_prefix(survey: Survey, name: str) -> RangeTable:
    return put_prefix(survey.table, replace(_get_prefix(survey.table, name), deleting=True))


def set_boundary(survey: Survey, key: str, *, is_kept: bool) -> RangeTable:
    """Add or remove a manual boundary, which is a key at which a range starts regardless of size."""
    _require_no_restore(survey.table)
    prefix = survey.table.find_prefix(key)
    if prefix is None:
        raise NotFound(f'"{key}" is not under a ranged prefix. "range list" shows the prefixes.')
    if not prefix.depth:
        raise InvalidRequest(f'"{prefix.prefix}" has depth 0, so it is one key group and cannot be split.')
    group = key_group(prefix.prefix, prefix.depth, key)
    if key == prefix.prefix:
        raise InvalidRequest(f'The first range already starts at "{key}". Pass a key group under it.')
    if key != group:
        raise InvalidRequest(f'"{key}" is inside the key group "{group}", which cannot be divided. Pass "{group}".')
    _validate_text(key)
    boundaries = {*prefix.boundaries, key} if is_kept else set(prefix.boundaries) - {key}
    if len(boundaries) > MAX_BOUNDARIES:
        raise InvalidRequest(f'"{prefix.prefix}" was split manually {MAX_BOUNDARIES} times. Cancel one of these splits first.')
    table = put_prefix(survey.table, replace(prefix, boundaries=tuple(sorted(boundaries))))
    _require_capacity(survey, table)
    return table


def set_draining(survey: Survey, server_id: str, *, is_draining: bool) -> RangeTable:
    table = survey.table
    if not table.index:
        # There is nothing to drain, and the first write to the table would prevent a rollback to an older release.
        return table
    others = {each for each in table.draining if each != server_id}
    return replace(table, draining=tuple(sorted(others | {server_id} if is_draining else others)))


def find_server(survey: Survey, text: str) -> ServerView:
    """Return the server with this node ID or name. If a rebuilt server has the name of a lost one, return the running server."""
    ids = {*survey.servers, *survey.table.draining, *(each.server for row in survey.table.ranges for each in row.replicas)}
    found = [server for server in map(survey.get_server, sorted(ids)) if fold(text) in (fold(server.id), fold(server.name))]
    if not found:
        raise NotFound(f'Unknown server "{text}". Pass the name or the node ID of a server of this datacenter.')
    return max(found, key=lambda server: server.is_up)


def recover_ranges(survey: Survey, range_ids: Iterable[int]) -> RangeTable:
    """Return the table with each of these ranges reduced to one replica: the reachable one with the newest log."""
    rows = {row.id: row for row in survey.table.ranges}
    for range_id in set(range_ids):
        if range_id not in rows:
            raise NotFound(f'Unknown range {range_id}. "range list" shows the IDs.')
        rows[range_id] = _recover_range(survey, rows[range_id])
    return replace(survey.table, ranges=tuple(rows.values()))


def _recover_range(survey: Survey, row: Range) -> Range:
    view = RangeView(survey, row)
    if view.leader or (not row.recovery and view.has_majority):
        raise InvalidRequest(f"Range {row.id} has a majority of its replicas, and does not need recovery.")
    if starting := view.list_starting():
        name = survey.get_server(starting[0].server).name
        raise InvalidRequest(
            f"Server {name} is running, but has not opened its replica of range {row.id}, which may have the newest log. "
            "Try again. If that server's log shows that it cannot open the replica, stop the server."
        )
    survivor = view.find_survivor()
    if survivor is None:
        raise InvalidRequest(
            f"No replica of range {row.id} with data can be reached. Start one of its servers. "
            'If its replicas are corrupt, stop the servers and see "discovery operator recover -help", which may lose writes. '
            "Otherwise restore a backup, which loses all changes made since then."
        )
    return replace(row, replicas=(replace(survivor, leaving=False),), recovery=survivor.id)


def _get_prefix(table: RangeTable, name: str) -> RangedPrefix:
    _require_no_restore(table)
    prefix = table.find_prefix(name)
    if prefix is None or prefix.prefix != name:
        raise NotFound(f'"{name}" is not a ranged prefix. "range list" shows the prefixes.')
    return prefix


def _require_no_restore(table: RangeTable) -> None:
    if any(row.phase for row in table.ranges):
        raise InvalidRequest("A backup is being restored. Try again when the restore has finished.")


def _count_usable(survey: Survey) -> int:
    return sum(server.is_up and not survey.is_vacated(server.id) for server in survey.servers.values())


def _require_servers(survey: Survey, count: int) -> None:
    usable = _count_usable(survey)
    if usable < count:
        advice = "Start or add servers" + (", or choose fewer replicas" if usable >= REPLICA_COUNTS[0] else "")
        raise InvalidRequest(
            f"{count} replicas need {count} running servers that are not drained, but the datacenter has {usable}. {advice}."
        )


def _require_capacity(survey: Survey, table: RangeTable) -> None:
    """Reject a table whose new ranges would exceed the replica limit. A failed server still counts, because it may return."""
    missing = _list_missing_ranges(table)
    if len(missing) <= len(_list_missing_ranges(survey.table)):
        return
    # A server takes at most one replica of each range.
    shares = {server: min(count_free_replicas(survey, server), len(missing)) for server in survey.servers.values()}
    full = sorted(server.name for server, share in shares.items() if share < len(missing))
    if full and sum(shares.values()) < sum(missing):
        raise InvalidRequest(
            f"Too few servers can take a new range. These have or await {MAX_REPLICAS_PER_PROCESS} replicas in each "
            f"range process, which is the limit: {', '.join(full)}. Raise ranges.processes on them, or add servers."
        )


def _list_missing_ranges(table: RangeTable) -> list[int]:
    """Return the replica count of each range that operators have requested but that has not been placed yet."""
    missing = []
    for prefix in table.prefixes:
        spans = [row.span for row in table.ranges if row.prefix == prefix.prefix]
        starts = {prefix.prefix, *prefix.boundaries} - {span.start for span in spans if span}
        missing += [] if prefix.deleting else [prefix.replicas] * (len(starts) - spans.count(None))
    return missing


def _validate_text(name: str) -> None:
    if is_too_long(name):
        raise InvalidRequest(f"Prefix is too long: the maximum is {MAX_BOUNDARY_BYTES} bytes")
    if not name.isprintable():
        raise InvalidRequest(f"Invalid prefix {name!r}: it must have only printable characters")


def _validate_name(name: str) -> None:
    _validate_text(name)
    if name.startswith(MARKER_PREFIX):
        raise InvalidRequest(f'Invalid prefix "{name}": the keys under "{MARKER_PREFIX}" must stay with the catalog')
    if not name.endswith("/") or name.startswith("/"):
        raise InvalidRequest(f'Invalid prefix "{name}": it must end with a slash and not begin with one, as in "vault/"')


def _complete_settings(prefix: RangedPrefix) -> RangedPrefix:
    """Validate the settings, and return them with defaults filled in."""
    if not 0 <= prefix.depth <= MAX_DEPTH:
        raise InvalidRequest(f"Invalid depth {prefix.depth}: it must be from 0 to {MAX_DEPTH}")
    if prefix.split_size and not prefix.depth:
        raise InvalidRequest("A split size has no effect on a prefix with depth 0, which is never split. Omit it.")
    if prefix.split_size and not MIN_SPLIT_SIZE <= prefix.split_size <= _MAX_SIZE:
        raise InvalidRequest(f"Invalid split size {prefix.split_size}: it must be at least {MIN_SPLIT_SIZE} bytes")
    if prefix.replicas not in REPLICA_COUNTS:
        raise InvalidRequest(f"Invalid number of replicas {prefix.replicas}: it must be 3, 5 or 7")
    if not 0 <= prefix.max_size <= _MAX_SIZE:
        raise InvalidRequest(f"Invalid maximum size {prefix.max_size}: it must be a number of bytes, or 0 for no limit")
    return replace(prefix, split_size=prefix.split_size or DEFAULT_SPLIT_SIZE) if prefix.depth else prefix
