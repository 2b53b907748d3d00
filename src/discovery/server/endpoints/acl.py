"""All endpoints of the methods `ACL.*`. A server imports them after its start."""

from discovery.features.login.rpc import LoginEndpoints

from .acl_base import AclService
from .acl_legacy import LegacyEndpoints
from .acl_policies import PolicyEndpoints, RoleEndpoints
from .acl_system import SystemEndpoints
from .acl_tokens import TokenEndpoints

__all__ = [
    "AclService",
    "LegacyEndpoints",
    "LoginEndpoints",
    "PolicyEndpoints",
    "RoleEndpoints",
    "SystemEndpoints",
    "TokenEndpoints",
]
