"""Rule for results that several requests share.

A result is shared only between requests for which every datacenter that contributes would decide the same. An agent knows the
permissions of a token only in its own datacenter. Tokens that are equal there can differ elsewhere: a token can be local, and
policies and identities can be limited to datacenters.

So the key of a shared result contains `Identity.sharing_key`, and also the token unless `is_decided_locally`.
"""

from typing import Any

from discovery.model.methods import Method
from discovery.model.requests import Request


def is_decided_locally(method: Method[Any, Any], request: Request, datacenter: str) -> bool:
    """Return whether only `datacenter`, that of this agent, decides what a request returns.

    Only then may tokens with an equal `sharing_key` share the result. Otherwise the key of a cache must contain the token itself,
    and the result can change at the same index without a change of the permissions that this agent knows.
    """
    return request.datacenter in ("", datacenter) and not method.crosses_datacenters
