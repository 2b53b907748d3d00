"""The token of a request together with its permissions, and the errors for rejected requests."""

import re
from typing import Final, Protocol

import msgspec

from discovery.base.error_kinds import REFUSAL_KINDS, ErrorKind
from discovery.base.errors import DiscoveryError

from .authorizer import ALLOW_ALL, Authorizer
from .decision_log import DecisionLog
from .permissions import ACL, AGENT, KEYRING, SESSION, Access, Permission
from .rules import granting_rule, quote

ANONYMOUS_ACCESSOR: Final = "00000000-0000-0000-0000-000000000002"
"""Accessor ID of the anonymous token, which applies to requests that send no token."""
ANONYMOUS_SECRET: Final = "anonymous"


class PermissionDenied(DiscoveryError):
    """Rejection of a request whose token is valid, but is missing a permission.

    Clients recognize this error by the first words of its text, so those words must not change.
    """

    status = 403
    kind = ErrorKind.PERMISSION_DENIED


class TokenUnchecked(PermissionDenied):
    """Temporary rejection by an agent that cannot find out whether a token is valid."""

    kind = ErrorKind.TOKEN_UNCHECKED

    def __init__(self, reason: str) -> None:
        super().__init__(f"Permission denied: the token cannot be checked, because {reason}")


class TokenUnknown(DiscoveryError):
    """Rejection of a request whose token does not exist, has expired, or was deleted."""

    status = 403

    def __init__(self, *, needs_bootstrap: bool = False) -> None:
        cause = "ACL system must be bootstrapped before making any requests that require authorization: "
        kind = ErrorKind.NEEDS_BOOTSTRAP if needs_bootstrap else ErrorKind.TOKEN_UNKNOWN
        super().__init__(f"{cause if needs_bootstrap else ''}ACL not found", kind=kind)


def is_refusal(error: DiscoveryError) -> bool:
    """Return whether `error` rejects a request because of its token."""
    return error.kind in REFUSAL_KINDS


def is_lasting_refusal(error: DiscoveryError) -> bool:
    """Return whether `error` shows that the token is unknown or is missing a permission.

    A server that cannot check tokens yet also rejects requests, but that says nothing about the token. So use this function to
    decide whether to stop retrying or to advise an operator. Use `is_refusal` to decide whether a cached response must be
    withheld.
    """
    return is_refusal(error) and error.kind is not ErrorKind.TOKEN_UNCHECKED


_HIDDEN_NAME_ADVICE: Final = "an operator finds its name with: discovery acl denials"
_ADVICE: Final = re.compile(rf"(; |\()(?=grant it with: |a rule for |{_HIDDEN_NAME_ADVICE})")


def add_token_source(text: str, source: str) -> str:
    """Add the source of the request's token, such as a header, to an error text that `Identity.denial` has built.

    This is a separate step, because only the agent that received the request knows the source.
    """
    if "token with AccessorID" not in text:
        return text
    return _ADVICE.sub(lambda start: f"(token from {source}; " if start[0] == "(" else f" from {source}; ", text, count=1)


UNKNOWN_ACCESSOR: Final = "unknown"
"""Accessor that report mode records for tokens that do not exist."""


class Identity(msgspec.Struct, frozen=True):
    """Valid token of a request, with its permissions.

    `accessor_id` is empty while ACLs are disabled. `description` is the token's description, and `log` records rejections.

    `changed_index` is the state index in this datacenter at which the token's permissions may last have changed, or 0. Filtered
    results have at least this index, so that a blocking query notices a change of permissions.
    """

    authorizer: Authorizer
    accessor_id: str = ""
    description: str = ""
    log: DecisionLog | None = None
    changed_index: int = 0

    @property
    def is_anonymous(self) -> bool:
        """Whether this is the anonymous token, which requests without a token use.

        Replies to it never reveal that ACLs hid results.
        """
        return self.accessor_id == ANONYMOUS_ACCESSOR

    @property
    def known_accessor(self) -> str:
        """Accessor of the token, or an empty text if ACLs are disabled or the token does not exist."""
        return "" if self.accessor_id == UNKNOWN_ACCESSOR else self.accessor_id

    @property
    def sharing_key(self) -> str:
        """Cache key for results: identities with the same key get the same results and indexes in this datacenter.

        See `acl.sharing`.
        """
        # Each cached response needs it, so it does not call `is_anonymous`.
        key = f"{self.authorizer.key} anonymous" if self.accessor_id == ANONYMOUS_ACCESSOR else self.authorizer.key
        return f"{key}@{self.changed_index}" if self.changed_index else key

    def require(self, resource: str, access: Access, name: str = "") -> None:
        """Raise `PermissionDenied` if the rules of the token do not grant this access."""
        if not self.authorizer.allows(resource, access, name):
            raise self.denial(Permission(resource, access, name))

    def require_stored(self, resource: str, access: Access, name: str, requested: str = "") -> None:
        """Raise `PermissionDenied` unless the token has `access` to `name`, which was read from stored data.

        The error reveals `name` only if it equals `requested`, the name that the client has sent.
        """
        if not self.authorizer.allows(resource, access, name):
            raise self.denial(Permission(resource, access, name), hides_name=name != requested)

    def denial(self, missing: Permission, *, hides_name: bool = False) -> PermissionDenied:
        """Return the error that names the missing permission, and the rule that would grant it. Its first sentence is Consul's.

        Set `hides_name` if the client has not sent the object's name. The name then appears only in the log of decisions, and not
        in the error.
        """
        if self.log is not None:
            self.log.add_refusal(self.accessor_id, missing)
        target = " on an existing object that the request refers to" if hides_name else missing.name and f' on "{missing.name}"'
        reason = f"lacks permission '{missing}'{target}"
        token = f"token {quote(self.description)}; " if self.description else ""
        if self.is_anonymous:
            sentence = (
                f"anonymous token {reason}. The anonymous token is used implicitly when a request does not specify a token."
            )
            token = ""
            if missing.resource in (ACL, KEYRING):
                # No advice: this rule would open ACLs or the gossip keys to all clients.
                return PermissionDenied(f"Permission denied: {sentence}")
        else:
            sentence = f"token with AccessorID '{self.accessor_id}' {reason}"
        if hides_name:
            return PermissionDenied(f"Permission denied: {sentence} ({token}{_HIDDEN_NAME_ADVICE})")
        grant = granting_rule(missing)
        advice = f"grant it with: {grant}"
        if self.authorizer.denies(grant):
            advice = f"a rule for {grant.header} denies it"
        elif missing.name and (missing.resource == SESSION or (missing.resource, missing.access) == (AGENT, Access.READ)):
            # The name is that of the caller's machine, so the same application would be rejected again on the next one.
            advice += f", or for all nodes with: {granting_rule(Permission(missing.resource, missing.access, ''))}"
        return PermissionDenied(f"Permission denied: {sentence} ({token}{advice})")


EVERYONE: Final = Identity(ALLOW_ALL)
"""Identity of every request while ACLs are disabled."""


class IdentityResolver(Protocol):
    """Lookup of the token and the permissions for a secret. Servers read their own state, and client agents call a server."""

    @property
    def enabled(self) -> bool:
        """Whether ACLs are enabled. If not, every request is allowed."""

    async def resolve(self, secret: str) -> Identity:
        """Return the identity of a request with this secret, which is empty if the request has none. Raises `TokenUnknown`."""
