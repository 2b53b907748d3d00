"""Check of each token in the configuration: the servers say whether it exists and has the permissions for its purpose.

The check also warns about tokens that expire soon.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from discovery.api_client.client import RequestError, StatusError
from discovery.api_client.replies import decode_reply
from discovery.base.error_kinds import ErrorKind
from discovery.base.identifiers import fold
from discovery.config.options import Options
from discovery.daemon.monitors.certificate_files import WARNING_DAYS
from discovery.model.acl import MAX_AUTHORIZATIONS, AclToken
from discovery.model.records import CONSUL_SERVICE

from .agent import describe_validity
from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_FILE_SLOTS: Final = ("config_file_service_registration", "default")
_CREATE: Final = (
    'If init wrote these files, run "discovery init -create-tokens" in its directory. Otherwise create a token '
    '("discovery acl token create"), write its SecretID there, and run "discovery reload".'
)
_REPLACE: Final = 'Create a new token with "discovery acl token create", switch all clients to it, and delete the old one.'


class _Permission(NamedTuple):
    resource: str
    access: str
    name: str = ""

    def __str__(self) -> str:
        return f"{self.resource}:{self.access}" + (f' for "{self.name}"' if self.name else "")


class _Use(NamedTuple):
    """Purpose of a token. `effect` is the result if the token is unusable."""

    slots: tuple[str, ...]
    """Keys of `acl.tokens`, of which the agent uses the first that is set."""
    effect: str
    needs: Sequence[_Permission] = ()
    owner: str = ""
    """Definition with a token of its own, `secret`, which has precedence."""
    secret: str = ""
    level: Level = Level.ERROR
    """Level of a missing permission."""
    datacenter: str = ""


def check_tokens(target: Target) -> Findings:
    if not target.description:
        return
    if not target.has_acls:
        yield Finding(Level.OK, "ACLs are disabled, so the agent needs no tokens.")
        return
    tried = {"given to this command": target.client.endpoint.token}
    has_leader = target.has_leader()
    try:
        if not target.options:
            yield Finding(Level.SKIPPED, "Testing the agent's tokens requires its options.", "Pass them, such as -config-dir.")
        elif not target.is_configured_address:
            yield Finding(
                Level.SKIPPED, "The tokens are sent only to an address listed in the configuration.", "Correct -http-addr."
            )
        elif not has_leader:
            yield Finding(Level.SKIPPED, "The agent's tokens cannot be tested without a leader.")
        else:
            yield from _try_recovery_token(target, target.options)
            for use in _list_uses(target.options):
                yield _try_token(target, target.options, use, tried)
        if has_leader:
            yield from _check_expiry(target, tried)
    except RequestError as error:
        # The other checks explain why a server does not respond.
        yield Finding(Level.SKIPPED, f"Some tokens could not be tested: {error}")


def _check_expiry(target: Target, secrets: Mapping[str, str]) -> Findings:
    """Warn if one of these tokens, given by name, expires soon. On a server, do the same for all long-lived tokens."""
    for secret in dict.fromkeys(filter(None, secrets.values())):
        response = target.client.with_token(secret).get("/v1/acl/token/self", accept=(200, 403))
        token = decode_reply(response, AclToken) if response.status == 200 else AclToken()
        # The expiry of a token from a login is normal.
        if token.expiration_time and not token.auth_method:
            days_left = (token.expiration_time / 1e9 - time.time()) / 86400
            if days_left <= WARNING_DAYS:
                names = format_names(name for name, each in secrets.items() if each == secret)
                yield Finding(Level.WARNING, describe_validity(f"The token {token.accessor_id} ({names})", days_left), _REPLACE)
    for gauge in target.read_gauges("acl.token.days_left"):
        if 0 < gauge["Value"] <= WARNING_DAYS:
            text = describe_validity("A long-lived token of this datacenter", gauge["Value"])
            yield Finding(Level.WARNING, text, f'Find it with "discovery acl token list". {_REPLACE}')


def _list_uses(options: Options) -> Iterator[_Use]:
    node = options.node_name
    tokens = options.acl.tokens
    yield _Use(("agent", "default"), "The agent cannot update its node or remove services", [_Permission("node", "write", node)])
    if tokens.default:
        yield _Use(("default",), "Requests without a token fail")
    # Without either token, the lookup shows whether the anonymous one suffices.
    if options.ports.dns > 0 and (tokens.dns or tokens.default):
        names = {CONSUL_SERVICE, *(str(each["Name"]) for each in options.services if each.get("Name"))}
        needs = [_Permission("node", "read", node), *(_Permission("service", "read", name) for name in sorted(names))]
        yield _Use(("dns", "default"), "DNS omits services and nodes that its token cannot read", needs, level=Level.WARNING)
    if tokens.config_file_service_registration:
        yield _Use(_FILE_SLOTS, "Definitions in files cannot be synced to the catalog")
    yield from _list_definition_uses(options)
    if options.history.retention and not options.server:
        needs = [_Permission(resource, "read") for resource in ("operator", "node", "service")]
        needs += (_Permission("key", "read", prefix) for prefix in options.history.kv_prefixes)
        yield _Use(("history", "agent", "default"), "The agent cannot record history", needs)
    if options.server and tokens.replication and options.primary_datacenter not in ("", options.datacenter):
        needs = [_Permission("acl", "write" if options.acl.enable_token_replication else "read")]
        yield _Use(("replication",), "This server cannot replicate as the leader", needs, datacenter=options.primary_datacenter)


def _list_definition_uses(options: Options) -> Iterator[_Use]:
    def describe(kind: str, name: str, definition: Mapping[str, Any], need: _Permission) -> _Use:
        effect = f"The {kind} cannot be synced to the catalog"
        return _Use(_FILE_SLOTS, effect, [need], f"the {kind} {name}", definition.get("Token") or "")

    services: Sequence[Mapping[str, Any]] = options.services
    checks: Sequence[Mapping[str, Any]] = options.checks
    names = {}
    for service in services:
        name = service.get("Name", "")
        service_id = service.get("ID") or name
        names[fold(service_id)] = name
        yield describe("service", service_id, service, _Permission("service", "write", name))
        if (sidecar := (service.get("Connect") or {}).get("SidecarService")) is not None:
            need = _Permission("service", "write", sidecar.get("Name") or f"{name}-sidecar-proxy")
            yield describe("sidecar", f"of {service_id}", sidecar if sidecar.get("Token") else service, need)
    for check in checks:
        check_id = check.get("ID") or check.get("Name", "")
        if not check.get("ServiceID"):
            yield describe("check", check_id, check, _Permission("node", "write", options.node_name))
        elif name := names.get(fold(check["ServiceID"])):
            yield describe("check", check_id, check, _Permission("service", "write", name))


def _try_token(target: Target, options: Options, use: _Use, tried: dict[str, str]) -> Finding:
    """Try the token that the agent has for a purpose. If it exists, add its name and secret to `tried`."""
    slot = next((each for each in use.slots if target.is_set_over_api(each) or getattr(options.acl.tokens, each)), "")
    if use.secret:
        name = f"the token of {use.owner}"
        secret = use.secret
    elif target.is_set_over_api(slot):
        return Finding(
            Level.SKIPPED, f"Not tested because they were set through the API: {SUBJECTS}.", subject=f"acl.tokens.{slot}"
        )
    elif slot:
        name = f"acl.tokens.{slot}"
        secret = getattr(options.acl.tokens, slot)
    else:
        name = "the anonymous token"
        secret = ""
    try:
        missing = _find_missing(target, secret, use)
    except StatusError as error:
        if error.kind is not ErrorKind.TOKEN_UNKNOWN:
            raise
        text = f"The servers do not know {name}: it was never created, was deleted, or has expired."
        return Finding(Level.ERROR, text, _CREATE, is_symptom=target.has_new_cluster)
    tried[name] = secret
    if not missing:
        return Finding(Level.OK, f"Usable: {SUBJECTS}.", subject=name)
    problem = f"{name} does not have {SUBJECTS}"
    action = "Add the permission to one of the token's policies, or replace the token."
    if not use.secret and slot != use.slots[0]:
        problem = f"acl.tokens.{use.slots[0]} is not set, and {problem}"
        action = f'Set acl.tokens.{use.slots[0]} to a token with this permission, and run "discovery reload".'
    level = use.level
    effect = use.effect
    if options.acl.mode == "report":
        level = Level.WARNING
        effect = "Some of the agent's requests succeed only because ACLs are in report mode"
    return Finding(level, f"{effect}: {problem}.", action, format_names(map(str, missing)))


def _find_missing(target: Target, secret: str, use: _Use) -> list[_Permission]:
    """Return the permissions that a token does not have. Raise `StatusError` if it is unknown, even if it needs none."""
    client = target.client.with_token(secret)
    missing = []
    for start in range(0, len(use.needs) or 1, MAX_AUTHORIZATIONS):
        needs = use.needs[start : start + MAX_AUTHORIZATIONS]
        queries = [{"Resource": each.resource, "Segment": each.name, "Access": each.access} for each in needs]
        results = client.post("/v1/internal/acl/authorize", queries, {"dc": use.datacenter}).json() or []
        missing += [need for need, result in zip(needs, results, strict=True) if not result["Allow"]]
    return missing


def _try_recovery_token(target: Target, options: Options) -> Findings:
    if not (secret := options.acl.tokens.agent_master) or target.is_set_over_api("agent_recovery"):
        return
    if target.client.with_token(secret).get("/v1/agent/self", accept=(200, 403)).status == 200:
        yield Finding(Level.OK, f"Usable: {SUBJECTS}.", subject="acl.tokens.agent_recovery")
    else:
        yield Finding(Level.WARNING, "The agent rejects the acl.tokens.agent_recovery in these files.", 'Run "discovery reload".')
