"""Attributes of a verified login, for the selectors and names of binding rules."""

import builtins
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

JWT: Final = "jwt"
KUBERNETES: Final = "kubernetes"
OIDC: Final = "oidc"


class JwtFields(msgspec.Struct, frozen=True):
    """Mapped claims that a JWT has: single values and lists."""

    value: dict[str, str]
    list: dict[str, builtins.list[str]]


class ServiceAccount(msgspec.Struct, frozen=True):
    """Service account of a Kubernetes cluster."""

    namespace: str = ""
    name: str = ""
    uid: str = ""


class KubernetesFields(msgspec.Struct, frozen=True):
    serviceaccount: ServiceAccount = ServiceAccount()


class Attributes(msgspec.Struct, frozen=True):
    """Attributes of a login. Selectors compare `fields`, and `variables` replace placeholders such as `${value.team}`."""

    fields: JwtFields | KubernetesFields
    variables: Mapping[str, str]
    missing: Sequence[str] = ()
    """Names of the mapped single values that a JWT does not have. They are not in `fields`, and their variables are empty."""


def from_claims(values: dict[str, str], lists: dict[str, list[str]], missing: Sequence[str] = ()) -> Attributes:
    variables = {f"value.{name}": values.get(name, "") for name in (*values, *missing)}
    return Attributes(JwtFields(values, lists), variables, missing)


def from_service_account(account: ServiceAccount) -> Attributes:
    variables = {f"serviceaccount.{name}": value for name, value in msgspec.structs.asdict(account).items()}
    return Attributes(KubernetesFields(account), variables)
