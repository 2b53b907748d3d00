"""Auth methods, binding rules, login and logout."""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    paths=("/v1/acl/login", "/v1/acl/logout", "/v1/acl/auth-method", "/v1/acl/binding-rule", "/v1/acl/oidc/"),
    cli={
        "acl auth-method": "Manages ACL auth methods",
        "acl binding-rule": "Manages ACL binding rules",
        "login": "Exchanges credentials from an auth method for a token",
        "logout": "Deletes a token created by `login`",
    },
    methods=(
        schema.ACL_AUTH_METHOD_READ,
        schema.ACL_AUTH_METHOD_SET,
        schema.ACL_AUTH_METHOD_DELETE,
        schema.ACL_AUTH_METHOD_LIST,
        schema.ACL_BINDING_RULE_READ,
        schema.ACL_BINDING_RULE_SET,
        schema.ACL_BINDING_RULE_DELETE,
        schema.ACL_BINDING_RULE_LIST,
        schema.ACL_LOGIN,
        schema.ACL_LOGOUT,
        *schema.CONDITIONAL_METHODS,
        *schema.OIDC_METHODS,
    ),
    capabilities=(schema.CONDITIONAL_WRITES, schema.OIDC_LOGIN),
)
