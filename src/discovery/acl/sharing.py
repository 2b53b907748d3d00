"""Rule for when requests with different tokens may share one cached result.

A result is filtered by the permissions of its token. A cache with one entry for each token would be safe, but a thousand clients
with a thousand equivalent tokens would then cause a thousand reads. So results are shared between tokens with equal permissions.
`Identity.sharing_key` is a text that is equal for such tokens.

But an agent knows the permissions of a token only in its own datacenter. Tokens that are equal here can differ elsewhere, because
a token can be local, and policies and identities can be limited to datacenters.

The rule: the key of a shared result always contains `sharing_key`. If another datacenter may take part in the request
(`is_decided_locally` is false), the key also contains the token itself.

For example, the tokens A and B have the same policy, but A is global and B is local to `dc1`. Both are used at an agent in `dc1`:

1. A reads the service `web` in `dc1`, and the agent caches the result under the `sharing_key`.
2. B sends the same request. Its `sharing_key` is equal, so it gets the cached result.
3. A reads `web` with `?dc=dc2`. The agent caches this result under a key that contains A.
4. B sends the same request, and finds no cached result. The request goes to `dc2`, which does not accept B.

With `sharing_key` alone as the key, B would get the result of A in step 4, although B may not read anything in `dc2`.
"""

from typing import Any

from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Request


def is_decided_locally(method: Method[Any, Any], request: Request, datacenter: str) -> bool:
    """Return whether the agent's own `datacenter` is the only one that checks the token of this request.

    Only then may tokens with an equal `sharing_key` share the result. Otherwise the cache key must contain the token itself. Such
    a result can also change while its index stays the same, because this agent does not see the permissions change in the other
    datacenter.
    """
    return request.datacenter in ("", datacenter) and not method.crosses_datacenters
