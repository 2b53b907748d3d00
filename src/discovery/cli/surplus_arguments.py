"""Commands that ignore surplus arguments with a warning, because Consul ignores them.

All other commands reject them: either Consul does so too or does not have the command, or the command deletes an ACL object,
where an ignored second ID would keep permissions that the operator wants to revoke.
"""

from typing import Final

from .flags import Arguments

_ACL_OBJECTS: Final = ("auth-method", "binding-rule", "policy", "role", "token")

READING_COMMANDS: Final = frozenset(
    {
        *(f"acl {noun} {verb}" for noun in _ACL_OBJECTS for verb in ("list", "read")),
        "config list", "config read", "connect ca get-config", "info", "intention list", "keygen", "members", "monitor",
        "operator autopilot get-config", "operator autopilot state", "operator raft list-peers", "troubleshoot ports", "version",
    }
)  # fmt: skip
"""Commands that change nothing. They also ignore the flags after a surplus argument.

The others reject such flags, because without its `-expires-ttl` or `-http-addr`, a write can grant or delete more than intended.
"""
WRITING_COMMANDS: Final = frozenset(
    {
        *(f"acl {noun} {verb}" for noun in _ACL_OBJECTS for verb in ("create", "update")),
        "acl token clone", "config delete", "connect ca set-config", "connect redirect-traffic", "operator autopilot set-config",
        "operator raft remove-peer", "operator raft transfer-leader", "reload", "tls ca create", "tls cert create",
    }
)  # fmt: skip


def can_ignore(command: str, args: Arguments) -> bool:
    """Return whether `command`, which takes no arguments, may run although `args` has some."""
    if command == "maint":
        # In `maint -disable web`, the word means a service, but the whole node would become healthy.
        is_change = args.flag("enable") or args.flag("disable")
        return not is_change or bool(args.text("service")) or args.raw_flags[-1][0] == "reason"
    return command in READING_COMMANDS or (command in WRITING_COMMANDS and not _may_restrict(args))


def _may_restrict(args: Arguments) -> bool:
    """Return whether the arguments look like a part of the last flag, without which the command would grant more permissions.

    Examples are `-selector a==b and c==d` without quotes, and `-merge-policies false`.
    """
    name = args.raw_flags[-1][0] if args.raw_flags else ""
    return name in ("rules", "selector") or (name.startswith("merge-") and args.positional[0].lower() == "false")


def describe(arguments: tuple[str, ...]) -> str:
    """Return the warning about ignored arguments. It does not show them, because one may be a secret."""
    return f"The last {len(arguments)} argument(s) are ignored, because this command takes only flags."
