"""Reads for commands whose result would be wrong if ACLs hid some keys, such as an export."""

from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Any, NamedTuple

from discovery.api_client.client import Client, Params
from discovery.api_client.keys import key_path, read_pairs
from discovery.model.read_purposes import WATCH
from discovery.model.watches import HIDDEN_HEADER

from .empty_results import explain_filtering
from .errors import CommandError


def read_all_pairs(client: Client, prefix: str) -> Iterator[dict[str, Any]]:
    """Yield the entries below `prefix`. Raise `CommandError` before the first one if ACLs hide any, and `RequestError`."""
    check = _CompletenessCheck(client._replace(empty_results=None, count_bytes=None), prefix)
    return read_pairs(client._replace(empty_results=check), prefix)


class _CompletenessCheck(NamedTuple):
    """Observer of the response to a list of keys."""

    client: Client
    prefix: str

    def record(self, body: bytes, get_header: Callable[[str], str | None], token_source: str) -> None:
        if "true" in (get_header("X-Consul-Results-Filtered-By-ACLs"), get_header(HIDDEN_HEADER)):
            raise CommandError(f'Error! This command needs all keys under "{self.prefix}". {explain_filtering(token_source)}')
        if not token_source and self.client.purpose != WATCH and self._has_acls(get_header("X-Consul-Default-ACL-Policy")):
            # A caller without a token learns only from the empty result of a watch that its rules may hide keys.
            watching = self.client._replace(purpose=WATCH)
            watching = watching._replace(empty_results=self._replace(client=watching))
            params: Params = {"recurse": True, "filter": 'Key == ""'}
            next(watching.download(key_path(self.prefix), params, accept=(200, 404)), b"")

    def record_content(self) -> None:
        pass

    def _has_acls(self, default_policy: str | None) -> bool:
        if default_policy != "allow":
            return default_policy is not None
        return self.client.get("/v1/acl/token/self", accept=range(200, 500)).status != HTTPStatus.UNAUTHORIZED
