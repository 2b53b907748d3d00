"""`services zombies`: lists instances whose registration may be left over.

These are instances on failed nodes, duplicates, and instances that have been critical for long.
"""

import json
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from discovery.api_client.client import Client
from discovery.api_client.replies import decode_reply
from discovery.base.identifiers import join_host_port
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_table, is_json, print_json
from discovery.model.records import CRITICAL, SERF_CHECK_ID, CheckServiceNode
from discovery.model.selection.exclusive import STANDBY
from discovery.storage.files import atomic_write
from discovery.tasks import runtime


class Zombie(NamedTuple):
    """Instance whose registration may be left over.

    `why` explains this to people. `reason` is a code for scripts: `dead-node`, `duplicate` or `critical`.
    """

    service: str
    id: str
    node: str
    address: str
    reason: str
    why: str


class CriticalCheck(NamedTuple):
    node: str
    service_id: str
    """ID of the instance that the check belongs to, or an empty text for a node check."""
    check_id: str


def find_zombies(entries: Sequence[CheckServiceNode], *, long_critical: Collection[CriticalCheck] = ()) -> list[Zombie]:
    """Return all zombies, with one item for each reason. `long_critical` are the checks that have been critical for too long."""
    found = [*_find_on_failed_nodes(entries), *_find_duplicates(entries), *_find_critical(entries, long_critical)]
    return sorted(found, key=lambda zombie: (zombie.service, zombie.id, zombie.node, zombie.reason))


def find_critical_checks(entries: Iterable[CheckServiceNode]) -> set[CriticalCheck]:
    """Return the critical checks, except `serfHealth`, which is reported as `dead-node`, and a standby's, which should fail."""
    checks = (check for entry in entries for check in entry.checks if not (entry.exclusive == STANDBY and check.service_id))
    return {
        CriticalCheck(check.node, check.service_id, check.check_id)
        for check in checks
        if check.status == CRITICAL and check.check_id != SERF_CHECK_ID
    }


def find_critical_since(entries: Sequence[CheckServiceNode]) -> dict[CriticalCheck, float] | None:
    """Return the Unix time at which each critical check became critical, or None if no check has such a time.

    Old data and Consul's data do not have these times. So a check without a time changed before all checks that have one, and it
    gets the oldest known time.
    """
    times = {
        CriticalCheck(check.node, check.service_id, check.check_id): datetime.fromisoformat(check.status_changed_at).timestamp()
        for entry in entries
        for check in entry.checks
        if check.status_changed_at
    }
    if not times:
        return None
    oldest = min(times.values())
    return {check: times.get(check, oldest) for check in find_critical_checks(entries)}


def update_first_seen(
    critical: Iterable[CriticalCheck], previous: Mapping[CriticalCheck, float], now: float
) -> dict[CriticalCheck, float]:
    """Return, for each check in `critical`, the time since which every call has seen it as critical.

    `previous` is the result of the previous call. A check that is not in `previous` gets the time `now`.
    """
    return {check: previous.get(check, now) for check in critical}


def _find_on_failed_nodes(entries: Iterable[CheckServiceNode]) -> Iterable[Zombie]:
    for entry in entries:
        for check in entry.checks:
            if check.check_id == SERF_CHECK_ID and check.status == CRITICAL:
                yield _create_zombie(entry, "dead-node", "its node has failed")


def _find_duplicates(entries: Iterable[CheckServiceNode]) -> Iterable[Zombie]:
    """Yield instances with the same address and port: one of them may have replaced the other."""
    by_address: defaultdict[tuple[str, int], list[CheckServiceNode]] = defaultdict(list)
    for entry in entries:
        if entry.service.port:
            by_address[_get_address(entry), entry.service.port].append(entry)
    for group in by_address.values():
        for entry in () if _is_one_program(group) else group:
            others = ", ".join(f"{other.service.id} on {other.node.node}" for other in group if other is not entry)
            yield _create_zombie(entry, "duplicate", f"same address and port as {others}")


def _is_one_program(group: Sequence[CheckServiceNode]) -> bool:
    """Return whether the instances that share an address and port are probably one application, and so not duplicates.

    That holds for a single instance, and for services with different names on one node without a critical check.
    """
    nodes = {entry.node.node for entry in group}
    names = {entry.service.service for entry in group}
    return len(group) == 1 or (len(nodes) == 1 and len(names) == len(group) and not find_critical_checks(group))


def _find_critical(entries: Iterable[CheckServiceNode], long_critical: Collection[CriticalCheck]) -> Iterable[Zombie]:
    for entry in entries:
        for check in entry.checks:
            if CriticalCheck(check.node, check.service_id, check.check_id) in long_critical:
                yield _create_zombie(entry, "critical", f"check {check.check_id} has been critical for too long")


def _get_address(entry: CheckServiceNode) -> str:
    return entry.service.address or entry.node.address


def _create_zombie(entry: CheckServiceNode, reason: str, why: str) -> Zombie:
    location = join_host_port(_get_address(entry), entry.service.port)
    return Zombie(entry.service.service, entry.service.id, entry.node.node, location, reason, why)


_KEYS: Final = ("Service", "ID", "Node", "Address", "Reason", "Why")


def _list_zombies(args: Arguments) -> None:
    client = create_client(args)
    limit = args.duration("critical-for").seconds
    entries = _read_entries(client)
    long_critical: set[CriticalCheck] = set()
    if limit > 0:
        long_critical = _find_long_critical_checks(limit, entries, client, args.text("memory"))
    found = find_zombies(entries, long_critical=long_critical)
    if is_json(args):
        print_json([dict(zip(_KEYS, zombie, strict=True)) for zombie in found])
    elif found:
        print(format_table([("Service", "ID", "Node", "Address", "Why"), *((*zombie[:4], zombie.why) for zombie in found)]))


def _read_entries(client: Client) -> list[CheckServiceNode]:
    """Return all service instances of the catalog with their checks.

    Consul's agents have no endpoint for this, so they get one request for each service. Their responses do not have the time at
    which each check changed its status.
    """
    with error_context("Error reading the catalog"):
        services = client.get("/v1/health/services", accept=(200, 404))
        if services.status == 200:
            by_name = decode_reply(services, dict[str, list[CheckServiceNode]])
            return [entry for name in sorted(by_name) for entry in by_name[name]]
        responses = (client.get(f"/v1/health/service/{name}") for name in sorted(client.get("/v1/catalog/services").json()))
        return [entry for response in responses for entry in decode_reply(response, list[CheckServiceNode])]


def _find_long_critical_checks(
    limit: float, entries: list[CheckServiceNode], client: Client, state_file: str
) -> set[CriticalCheck]:
    """Return the checks that have been critical for `limit` seconds.

    If the catalog does not contain the time at which a check became critical, the results of earlier calls in the state file are
    used. Without a state file, this function watches the checks for `limit` seconds.
    """
    now = runtime.time()
    critical_since = find_critical_since(entries)
    if critical_since is not None:
        return {check for check, since in critical_since.items() if now - since >= limit}
    if state_file:
        first_seen = update_first_seen(find_critical_checks(entries), _read_first_seen(Path(state_file)), now)
        _write_first_seen(Path(state_file), first_seen)
        return {check for check, at in first_seen.items() if now - at >= limit}
    still_critical = find_critical_checks(entries)
    deadline = time.monotonic() + limit
    while still_critical and (remaining_seconds := deadline - time.monotonic()) > 0:
        time.sleep(min(1.0, remaining_seconds))
        still_critical &= find_critical_checks(_read_entries(client))
    return still_critical


def _read_first_seen(path: Path) -> dict[CriticalCheck, float]:
    if not path.exists():
        return {}
    try:
        return {CriticalCheck(*each["Check"]): float(each["Since"]) for each in json.loads(path.read_text())}
    except OSError as error:
        raise CommandError(format_file_error("open", error)) from None
    except (ValueError, TypeError, KeyError) as error:
        raise CommandError(f"{path} is not a state file of this command: {error}; delete it to start the count again") from None


def _write_first_seen(path: Path, first_seen: Mapping[CriticalCheck, float]) -> None:
    entries = [{"Check": list(check), "Since": at} for check, at in sorted(first_seen.items())]
    try:
        atomic_write(path, json.dumps(entries).encode(), 0o666)
    except OSError as error:
        raise CommandError(format_file_error("write", error)) from None


ZOMBIES: Final = Action(
    "services zombies [options]",
    "Lists instances whose registration may be stale",
    _list_zombies,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("critical-for", FlagType.DURATION, "Also list instances with a check that has been critical for this long."),
        Flag(
            "memory",
            help="File that records when checks became critical, for use across runs. Needed only if the servers do not track "
            "this. In that case, without the file, the command watches the checks for the -critical-for duration.",
            metavar="file",
            needs=("critical-for",),
        ),
    ),
    "These are instances on failed nodes, instances that share an address and port, and, with -critical-for, instances that "
    "have been critical for too long. Healthy services on the same node may share a port under different names.",
)
