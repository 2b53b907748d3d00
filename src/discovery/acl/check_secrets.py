"""Rule for the credentials in the catalog's check definitions: a token sees them only if it may write the check.

Permission to discover a service is not permission to log in to it. A checker needs write access anyway, to store its results.
Everything that passes a stored check to a token uses this module. The functions return their argument if it needs no change.
"""

from collections.abc import Sequence

from discovery.base.structs import replace
from discovery.model.check_secrets import has_secrets, mask_secrets
from discovery.model.records import NO_DEFINITION, CheckServiceNode, HealthCheck
from discovery.model.rpc.requests import NodeInfo

from .authorizer import Authorizer
from .permissions import NODE, SERVICE, Access


def may_write_check(authorizer: Authorizer, check: HealthCheck) -> bool:
    # Report mode allows the write. Asking its authorizer would record that each reader needs write access.
    if authorizer.actual is not authorizer:
        return True
    if check.service_id:
        return authorizer.allows(SERVICE, Access.WRITE, check.service_name)
    return authorizer.allows(NODE, Access.WRITE, check.node)


def protect_check(authorizer: Authorizer | None, check: HealthCheck) -> HealthCheck:
    """Return a check as a token may see it. Without an `authorizer`, mask the credentials for any token."""
    if not has_secrets(check.definition) or (authorizer is not None and may_write_check(authorizer, check)):
        return check
    return mask_secrets(check)


def protect_checks(authorizer: Authorizer | None, checks: list[HealthCheck]) -> list[HealthCheck]:
    shown = [check if check.definition is NO_DEFINITION else protect_check(authorizer, check) for check in checks]
    return checks if shown == checks else shown


def protect_row[Row: (CheckServiceNode, NodeInfo)](authorizer: Authorizer | None, row: Row) -> Row:
    checks = row.checks and protect_checks(authorizer, row.checks)
    return row if checks is row.checks else replace(row, checks=checks)


def list_secret_checks(rows: Sequence[CheckServiceNode] | Sequence[NodeInfo]) -> list[HealthCheck]:
    """Return the checks that have credentials. Every lookup runs this, so a check of an agent costs no call."""
    return [
        check
        for row in rows
        for check in row.checks or ()
        if check.definition is not NO_DEFINITION and has_secrets(check.definition)
    ]
