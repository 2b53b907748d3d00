"""`keygen` and `keyring`: gossip encryption keys."""

import base64
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from discovery.api_client.client import Client, RequestError
from discovery.api_client.members import read_members
from discovery.api_client.replies import decode_reply
from discovery.cli import surplus_arguments
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, is_json, print_json, print_result
from discovery.cli.terminal import Progress
from discovery.cli.values import require_arguments
from discovery.model.records import SERF_CHECK_ID, HealthCheck
from discovery.tasks import runtime

_KEY_BYTES: Final = 32
_MAX_RELAYS: Final = 5
_PATH: Final = "/v1/operator/keyring"
_ACTIONS: Final = ("list", "list-primary", "install", "use", "remove")
_PROGRESS_TEXTS: Final = {
    "list": "==> Gathering installed encryption keys...",
    "list-primary": "==> Gathering installed primary encryption keys...",
    "install": "==> Installing new gossip encryption key...",
    "use": "==> Changing primary gossip encryption key...",
    "remove": "==> Removing gossip encryption key...",
}
_REPAIR_MEMBERS: Final = (
    'Start any failed members or remove them with "force-leave", which loses their services and sessions. '
    'Then run "keyring rotate" again.'
)
_WITHOUT_ENCRYPTION: Final = re.compile(r"\(encryption not enabled\)$|error: (\d+)/\1 nodes reported failure$")
_NO_ENCRYPTION: Final = (
    'Error! Gossip encryption is not enabled: set "encrypt" at all agents to the same key, which "discovery keygen" creates.'
)
_START_ADVICE: Final = {
    "encryption not enabled": 'These agents have no key to replace. Their first key is "encrypt" in the configuration, '
    'the same for all agents. "discovery keygen" creates one.',
    "nodes reported success": f'Not all members have responded. "discovery members" shows the failed ones. {_REPAIR_MEMBERS}',
}
"""Advice for the user if listing the keys fails. The dict's key is a text that occurs in the error message."""


def _find_failed_members(client: Client) -> list[str]:
    """Return the names of the failed agents. Raises `RequestError` if a datacenter cannot be read."""
    members = read_members(client)
    if not members:
        raise RequestError('no member is visible, the token needs node_prefix "" { policy = "read" }')
    failed = [member.name for member in members if member.status == "failed"]
    for datacenter in client.get("/v1/catalog/datacenters").json():
        if datacenter != members[0].tags.get("dc"):
            checks = decode_reply(client.get("/v1/health/state/critical", {"dc": datacenter}), list[HealthCheck])
            failed += [f"{check.node} in {datacenter}" for check in checks if check.check_id == SERF_CHECK_ID]
    return sorted(failed)


def _create_key() -> str:
    return base64.b64encode(runtime.create_secret(_KEY_BYTES)).decode()


def _generate_key(args: Arguments) -> None:
    key = _create_key()
    print_result(args, key, {"Key": key})


def _run(args: Arguments) -> int:
    # Consul's actions are flags, so this command cannot be a group.
    if args.positional[:1] == ("rotate",):
        return _ROTATE([*(f"-{name}={text}" for name, text in args.raw_flags), *args.positional[1:]])
    if args.positional and args.flag("list"):
        print(f"Warning: {surplus_arguments.describe(args.positional)}", file=sys.stderr)
    else:
        # An ignored second key of -remove would stay valid.
        require_arguments(0, args.positional)
    _run_action(args)
    return 0


def _rotate(args: Arguments) -> None:
    client = create_client(args)
    params = _build_relay_params(args)
    new_key = _create_key()
    with Progress("Rotating the key") as progress:
        for action, key in _plan_rotation(client, params, new_key):
            if not is_json(args):
                progress.print(_PROGRESS_TEXTS[action])
            _run_rotation_step(client, action, key, params)
    print_result(args, f'All members use the new key. Set "encrypt" in their configuration to:\n{new_key}', {"Key": new_key})


def _plan_rotation(client: Client, params: dict[str, str], new_key: str) -> Iterator[tuple[str, str]]:
    """Yield the action and the key of each step. The caller must run each step before it takes the next."""
    keys, is_truncated = _read_keys(client, params, "Rotation not started")
    yield from (("install", new_key), ("use", new_key), *(("remove", key) for key in keys))
    # A member lists only the keys that fit into one packet. An attacker could hide a key behind many others.
    while is_truncated:
        keys, is_truncated = _read_keys(client, params, "Rotation stopped, and old keys may still be valid")
        yield from (("remove", key) for key in keys if key != new_key)


def _read_keys(client: Client, params: dict[str, str], failure: str) -> tuple[list[str], bool]:
    """Return the installed keys, and whether a member has further ones. `failure` is the start of an error's text."""
    try:
        pools = client.get(_PATH, params).json()
    except RequestError as error:
        advice = next((f"\n{text}" for cause, text in _START_ADVICE.items() if cause in error.problem), "")
        raise CommandError(f"{failure}: {error}{advice}") from None
    is_truncated = any("truncated key list" in text for pool in pools for text in (pool.get("Messages") or {}).values())
    return sorted({key for pool in pools for key in pool["Keys"]}), is_truncated


def _run_rotation_step(client: Client, action: str, key: str, params: dict[str, str]) -> None:
    try:
        # Keyring operations ignore failed members, which could not join again without the new key.
        if failed := _find_failed_members(client):
            raise RequestError(f"failed members cannot confirm it: {', '.join(failed)}")
        _change_keys(client, action, key, params)
    except RequestError as error:
        raise CommandError(
            f'Rotation stopped at the step "{action}": {error}\nThe old key may still be valid. {_REPAIR_MEMBERS}'
        ) from None


def _run_action(args: Arguments) -> None:
    action = _find_action(args)
    params = _build_params(args, action)
    client = create_client(args)
    if not is_json(args):
        print(_PROGRESS_TEXTS[action])
    with error_context("error"), _explain_missing_encryption():
        if action.startswith("list"):
            _show_keys(args, client.get(_PATH, params).json(), "PrimaryKeys" if action == "list-primary" else "Keys")
        else:
            _change_keys(client, action, args.text(action), params)
            print_result(args, "", {"Action": action, "Key": args.text(action)})


@contextmanager
def _explain_missing_encryption() -> Iterator[None]:
    """Replace the errors of all members by one sentence, if no member has a key. Raises `CommandError`."""
    try:
        yield
    except RequestError as error:
        causes = re.findall(r"(?m)^\t\* (.*)", error.problem)
        if not causes or not all(_WITHOUT_ENCRYPTION.search(cause) for cause in causes) or "not enabled" not in error.problem:
            raise
        raise CommandError(_NO_ENCRYPTION) from None


def _find_action(args: Arguments) -> str:
    chosen = [action for action in _ACTIONS if args.values[action]]
    if not chosen:
        raise UsageError("Missing action: use one of -list, -list-primary, -install, -use, -remove and rotate")
    if len(chosen) > 1:
        raise CommandError("Only a single action is allowed")
    return chosen[0]


def _build_relay_params(args: Arguments) -> dict[str, str]:
    relays = args.number("relay-factor")
    if not 0 <= relays <= _MAX_RELAYS:
        raise CommandError(f"Error parsing relay factor: Relay factor must be in range: [0, {_MAX_RELAYS}]")
    return {"relay-factor": str(relays or "")}


def _build_params(args: Arguments, action: str) -> dict[str, str]:
    params = _build_relay_params(args)
    if args.flag("local-only") and not action.startswith("list"):
        raise CommandError("Error validating local-only: local-only can only be set for list requests")
    return params | {"local-only": "true" if args.flag("local-only") else ""}


def _change_keys(client: Client, action: str, key: str, params: dict[str, str]) -> None:
    send = {"install": client.post, "use": client.put, "remove": client.delete}[action]
    send(_PATH, {"Key": key}, params)


def _show_keys(args: Arguments, pools: list[dict[str, Any]], keys: str) -> None:
    if is_json(args):
        print_json(pools)
        return
    for pool in pools:
        segment = f" [{pool['Segment']}]" if pool.get("Segment") else ""
        print(f"\n{'WAN' if pool['WAN'] else pool['Datacenter'] + ' (LAN)' + segment}:")
        for node, message in sorted((pool.get("Messages") or {}).items()):
            print(escape_unprintable(f" ===> {node}: {message}"))
        for key, holders in sorted((pool.get(keys) or {}).items()):
            print(f"  {key} [{holders}/{pool['NumNodes']}]")


KEYGEN: Final = Action("keygen [options]", "Generates a gossip encryption key", _generate_key, (FORMAT,))

_RELAY_FACTOR: Final = Flag("relay-factor", FlagType.INT, "Number of additional nodes that relay each response, 0 to 5.")
_ROTATE_HELP: Final = (
    '"keyring rotate" generates a key, installs it, makes it the primary key, and removes all other keys. It stops if a member '
    "has failed or does not acknowledge a step. You can safely run it again."
)
_ROTATE: Final = Action(
    "keyring rotate [options]", "Replaces the gossip encryption key", _rotate, (*AGENT_FLAGS, FORMAT, _RELAY_FACTOR), _ROTATE_HELP
)

KEYRING: Final = Action(
    "keyring [options] [rotate]",
    "Manages gossip encryption keys across the LAN and WAN pools",
    _run,
    (
        *AGENT_FLAGS,
        FORMAT,
        Flag("list", FlagType.BOOL, "List the installed keys and how many nodes have each one."),
        Flag("list-primary", FlagType.BOOL, "List the primary keys and how many nodes use each one."),
        Flag("install", help="New key to install. It is not used to encrypt messages until you activate it with -use."),
        Flag("use", help="Installed key to make the primary key, which is used to encrypt messages."),
        Flag("remove", help="Key to remove. It must not be the primary key."),
        _RELAY_FACTOR,
        Flag("local-only", FlagType.BOOL, "With -list, show only this agent's keyring."),
    ),
    _ROTATE_HELP,
    own_arguments=0,
    examples=("-list", "rotate"),
)
