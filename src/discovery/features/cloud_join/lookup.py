"""Lookup of the addresses to join at a cloud provider. This is the interface of the package.

Source: Consul documentation (cloud auto-join).
"""

import asyncio
from collections.abc import Mapping
from typing import Final

from . import aws, kubernetes
from .requests import LookupFailed

_PROVIDERS: Final = {"aws": aws.find_addresses, "k8s": kubernetes.find_addresses}
_TIMEOUT_SECONDS: Final = 120.0
"""Limit for all requests and pages of one lookup."""


async def find_addresses(parameters: Mapping[str, str], environment: Mapping[str, str]) -> list[str]:
    """Return addresses, each with an optional port, for the validated parameters of an entry. Raises `LookupFailed`.

    Credentials are read again for each call, because they expire.
    """
    try:
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            return await _PROVIDERS[parameters["provider"]](parameters, environment)
    except TimeoutError:
        raise LookupFailed(f"the lookup did not finish within {_TIMEOUT_SECONDS:g}s") from None
    except (OSError, UnicodeError) as error:
        raise LookupFailed(f"cannot read credentials or certificates: {error}") from None
