"""`services wait`: waits until the instances of a service have kept passing their checks.

A check keeps its status when its service restarts or is registered again, so one passing result may be from the old release.
Only a status that lasts for the check's interval plus its timeout must come from a new run. The command measures that time
itself, from its own first read. It reads all instances with their checks, because panic makes `?passing` return critical ones.
"""

import sys
import time
from collections.abc import Container, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.frozen_checks import read_frozen_checks
from discovery.api_client.replies import decode_reply
from discovery.base.error_kinds import ErrorKind
from discovery.base.identifiers import fold
from discovery.cli.action import Action
from discovery.cli.client import create_client
from discovery.cli.empty_results import explain_filtering
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_lines, print_result
from discovery.cli.values import require_arguments
from discovery.model.records import NO_DEFINITION, PASSING, CheckServiceNode, HealthCheck, shows_maintenance
from discovery.model.selection.instances import has_tags
from discovery.model.server_members import RESTART_TAG
from discovery.syntax.duration import Duration

_TIMED_OUT: Final = 2
_RETRY_SECONDS: Final = 1.0
_MAX_BLOCK_SECONDS: Final = 5.0
"""Longest blocking query. Each one confirms that there is a leader, without which a status cannot change."""
_RESPONSE_SECONDS: Final = 10.0
_DEFAULT_TIMEOUTS: Final = {"script": 30.0, "docker": 30.0}
_DEFAULT_TIMEOUT_SECONDS: Final = 10.0
"""Timeout of the other checks that set none (`local/checks/factory.py`)."""


class _Result(NamedTuple):
    """State of one instance. It is ready if it has no `problem`. `seconds_left` is the time until it is, if it keeps passing."""

    node: str
    id: str
    has_check: bool
    problem: str
    seconds_left: float = _MAX_BLOCK_SECONDS


class _Waiter:
    def __init__(self, args: Arguments) -> None:
        self._args = args
        self._client = create_client(args)._replace(stale=False, empty_results=None)
        self._since: dict[object, float] = {}
        """Time since which each instance is known to pass. The key changes if it or a check is registered with changes."""
        self._index = 0
        self.hidden = ""
        """Explanation if ACLs hide instances."""

    def forget(self) -> None:
        """Start all times again, because a failure may have gone unseen."""
        self._since = {}
        self._index = 0

    def read(self, name: str, seconds: float) -> list[_Result]:
        """Wait up to `seconds` for a change, and return the matching instances. Raises `RequestError` and `CommandError`."""
        client = self._client._replace(timeout_seconds=seconds + _RESPONSE_SECONDS)
        wait = f"{int(seconds * 1000) + 1}ms"
        response = client.get(f"/v1/health/service/{name}", {"consistent": True, "index": self._index or None, "wait": wait})
        self._index = response.index
        visible = decode_reply(response, list[CheckServiceNode])
        is_filtered = "x-consul-results-filtered-by-acls" in response.headers
        self.hidden = explain_filtering(client.endpoint.token_source or "") if is_filtered else ""
        if is_filtered and not (self._args.number("count") or self._args.text("node")):
            raise CommandError(f'Cannot wait for "{name}". {self.hidden}')
        tags = set(map(fold, self._args.texts("tag")))
        node = fold(self._args.text("node"))
        found = [each for each in visible if has_tags(each.service.tags, tags) and node in ("", fold(each.node.node))]
        frozen = _read_frozen(client, found)
        restarting = _read_restarting(client)
        earlier = self._since
        self._since = {}
        return [self._judge(each, frozen, restarting, earlier) for each in found]

    def _judge(
        self,
        instance: CheckServiceNode,
        frozen: Container[tuple[str, str]],
        restarting: Container[tuple[str, str]],
        earlier: Mapping[object, float],
    ) -> _Result:
        checks = [each for each in instance.checks if not shows_maintenance(each)]
        own = [each for each in checks if each.service_id]
        result = _Result(instance.node.node, instance.service.id, bool(own), "")
        needed = self._args.duration("for").seconds if "for" in self._args.explicit else max(map(_find_period, own), default=0.0)
        problems = [f'check "{each.check_id}" is {each.status}{_quote(each.output)}' for each in checks if each.status != PASSING]
        problems += [f'no agent runs check "{each.check_id}"' for each in checks if (each.node, each.check_id) in frozen]
        if (instance.node.datacenter, fold(result.node)) in restarting:
            problems.append("its agent is restarting, and runs no checks")
        if len(checks) < len(instance.checks) and not self._args.flag("ignore-maintenance"):
            problems.append("in maintenance")
        if problems:
            return result._replace(problem="; ".join(problems))
        key = (result.node, result.id, instance.service.modify_index, frozenset(each.create_index for each in own))
        now = time.monotonic()
        self._since[key] = earlier.get(key, now)
        passed = now - self._since[key]
        if passed >= needed:
            return result
        problem = f"has passed for only {int(passed)}s of {Duration.from_seconds(needed)}"
        return result._replace(problem=problem, seconds_left=needed - passed)


def _read_frozen(client: Client, instances: Sequence[CheckServiceNode]) -> set[tuple[str, str]]:
    """Return the node and ID of the external checks whose status is old, because no agent runs them."""
    if all(check.definition == NO_DEFINITION for each in instances for check in each.checks):
        return set()
    return {(each["Node"], each["CheckID"]) for each in read_frozen_checks(client)}


def _read_restarting(client: Client) -> set[tuple[str, str]]:
    """Return the datacenter and name of the agents that have announced a restart. Their nodes stay passing meanwhile."""
    members = client.get("/v1/agent/members", {"filter": f'"{RESTART_TAG}" in Tags'}).json()
    return {(each["Tags"].get("dc", ""), fold(each["Name"])) for each in members if RESTART_TAG in each["Tags"]}


def _find_period(check: HealthCheck) -> float:
    """Return the seconds within which a check gets a new result. Raise `CommandError` if the catalog does not say."""
    interval = check.definition.interval or Duration.parse(check.interval or "0")
    timeout = check.definition.timeout or Duration.parse(check.timeout or "0")
    if not interval:
        raise CommandError(
            f'Cannot tell how old the result of check "{check.check_id}" on {check.node} may be, because it has no interval. '
            "Set -for to more than the time between its results, such as its TTL."
        )
    return interval.seconds + (timeout.seconds or _DEFAULT_TIMEOUTS.get(check.type, _DEFAULT_TIMEOUT_SECONDS))


def _quote(output: str) -> str:
    line = output.strip().partition("\n")[0][:200]
    return f" ({line})" if line else ""


def _wait(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing SERVICE argument: the name of a service")
    name = args.positional[0]
    if not name or ("count" in args.explicit and args.number("count") < 1):
        raise CommandError("SERVICE must not be empty, and -count must be at least 1")
    if not 0 <= args.duration("for") <= args.duration("timeout"):
        raise CommandError(f"-for must be between 0 and -timeout, which is {args.duration('timeout')}")
    waiter = _Waiter(args)
    deadline = time.monotonic() + args.duration("timeout").seconds
    pause = 0.0
    has_connected = False
    while True:
        try:
            results = waiter.read(name, pause)
            failure = ""
        except RequestError as error:
            failure = f"Error reading the instances: {error}"
            # An agent may restart during a deployment, but a wrong address, datacenter or token stays wrong.
            is_temporary = has_connected
            if isinstance(error, StatusError) and error.kind is not ErrorKind.NO_PATH_TO_DATACENTER:
                is_temporary = error.status >= 500
            if not is_temporary:
                raise CommandError(failure) from None
            waiter.forget()
            results = []
            time.sleep(_RETRY_SECONDS)
        has_connected = True
        ready = [each for each in results if not each.problem]
        needed = args.number("count") or max(len(results), 1)
        if len(ready) >= needed:
            _print_ready(args, ready)
            return
        if (left := deadline - time.monotonic()) <= 0:
            summary = f'Timed out after {args.duration("timeout")}: "{name}" has {len(ready)} of {needed} instances ready.'
            reasons = [failure] if failure else [*_explain(args, results, needed), waiter.hidden]
            raise CommandError(format_lines([summary, *(f"  {each}" for each in reasons if each)]), _TIMED_OUT)
        pause = min(left, _MAX_BLOCK_SECONDS, *(each.seconds_left for each in results))


def _explain(args: Arguments, results: Sequence[_Result], needed: int) -> list[str]:
    lines = [f"{each.id} on {each.node}: {each.problem}" for each in results if each.problem]
    lines += [f"{each.id} on {each.node}: has no health check" for each in results if not each.has_check]
    if len(results) < needed:
        tags = "".join(f' with the tag "{tag}"' for tag in args.texts("tag"))
        node = f" on {args.text('node')}" if args.text("node") else ""
        lines.append(f"Not registered: {needed - len(results)} of {needed} instances{tags}{node}.")
    return lines


def _print_ready(args: Arguments, ready: Sequence[_Result]) -> None:
    for each in ready:
        if not each.has_check:
            print(f"Warning: {each.id} on {each.node} has no health check, so it counts as passing.", file=sys.stderr)
    text = format_lines(f"Ready: {each.id} on {each.node}" for each in ready)
    print_result(args, text, [{"Node": each.node, "ID": each.id, "HasCheck": each.has_check} for each in ready])


WAIT: Final = Action(
    "services wait [options] SERVICE",
    "Waits until the instances of a service keep passing their checks",
    _wait,
    (
        *(flag for flag in SERVER_FLAGS if flag.name != "stale"),
        FORMAT,
        Flag("tag", FlagType.LIST, "Tag that the instances must have. May be repeated."),
        Flag("node", help="Node that the instances must be on.", refuses_empty=True),
        Flag("count", FlagType.INT, "Number of instances that must pass. Default: all that match, and at least one."),
        Flag(
            "for",
            FlagType.DURATION,
            "Time for which an instance must keep passing. Default: its longest check interval plus timeout. "
            "Required for TTL and alias checks.",
        ),
        Flag("timeout", FlagType.DURATION, "Maximum time to wait.", Duration.from_seconds(300)),
        Flag("ignore-maintenance", FlagType.BOOL, "Judge an instance in maintenance mode by its other checks."),
    ),
    "A warning does not count as passing. The exit code is 0 on success, 2 at the timeout, and 1 after an error.",
    examples=("-tag=green -count=3 shop", "-node=app1 -for=30s -timeout=2m web"),
    mixes_flags=True,
)
