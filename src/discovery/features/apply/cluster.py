"""Reads that are complete or fail. A list with hidden objects would lead to a wrong export, or to a wrong plan."""

from functools import cached_property
from http import HTTPStatus
from typing import Any, Final

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.api_client.client import Client
from discovery.cli.empty_results import SET_TOKEN, explain_filtering
from discovery.cli.errors import CommandError

_FILTERED: Final = "x-consul-results-filtered-by-acls"


class Cluster:
    def __init__(self, client: Client) -> None:
        self.client = client._replace(stale=False, empty_results=None)

    @cached_property
    def token(self) -> dict[str, Any] | None:
        """Token of the command, or None if ACLs are disabled."""
        response = self.client.get("/v1/acl/token/self", accept=(HTTPStatus.OK, HTTPStatus.UNAUTHORIZED))
        return response.json() if response.status == HTTPStatus.OK else None

    @cached_property
    def own_ids(self) -> set[str]:
        """IDs of the roles and policies from which the token of the command has its permissions."""
        roles = (self.token or {}).get("Roles") or []
        holders = filter(None, [self.token, *(self.read(f"/v1/acl/role/{role['ID']}") for role in roles)])
        return {link["ID"] for link in (*roles, *(policy for each in holders for policy in each.get("Policies") or ()))}

    @cached_property
    def is_consul(self) -> bool:
        """Whether the agent may be Consul's, because it does not serve one of our own endpoints."""
        return self.client.get("/v1/config-entries", {"name": "-"}, accept=range(200, 500)).status != HTTPStatus.OK

    def require_token(self) -> None:
        """Raise `CommandError` for the anonymous token, because agents do not tell it that ACLs have filtered a list."""
        if self.token and self.token["AccessorID"] == ANONYMOUS_ACCESSOR:
            raise CommandError(f"Error! ACLs may hide objects from a request without a token. {SET_TOKEN}")

    def read(self, path: str) -> Any:
        """Return a response, or None for status 404. Raises `RequestError`, and `CommandError` if ACLs have filtered it."""
        response = self.client.get(path, accept=(HTTPStatus.OK, HTTPStatus.NOT_FOUND))
        if _FILTERED in response.headers:
            source = self.client.endpoint.token_source or "the agent"
            raise CommandError(f"Error! This command needs the whole result of {path}. {explain_filtering(source)}")
        return response.json() if response.status == HTTPStatus.OK else None
