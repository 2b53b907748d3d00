"""Adds the cloud providers to `retry_join`. The library of a provider is loaded with its first entry.

Source: Consul documentation (cloud auto-join).
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

from discovery.base.errors import RequestFailed
from discovery.daemon.features import AgentContext
from discovery.tasks import load_module

from . import FEATURE

_TIMEOUT_SECONDS: Final = 120.0
"""Limit for all requests and pages of one lookup."""


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    agent.gossip.cloud_providers.update(aws=find_addresses, k8s=find_addresses)
    yield


async def find_addresses(parameters: Mapping[str, str]) -> list[str]:
    """Return addresses, each with an optional port, for the validated parameters of an entry.

    Credentials are read again for each call, because they expire. Raises `RequestFailed`, whose text never contains them.
    """
    # The messages of these libraries quote requests, responses and the output of credential plugins.
    for library in ("botocore", "kubernetes_asyncio", "urllib3"):
        logging.getLogger(library).setLevel(logging.CRITICAL)
    try:
        if parameters["provider"] == "aws":
            await load_module("discovery.features.cloud_join.aws")
            from discovery.features.cloud_join.aws import find_addresses as find
        else:
            await load_module("discovery.features.cloud_join.kubernetes")
            from discovery.features.cloud_join.kubernetes import find_addresses as find
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            return await find(parameters)
    except RequestFailed:
        raise
    except ModuleNotFoundError as error:
        raise RequestFailed(FEATURE.describe_missing_library(error)) from None
    except TimeoutError:
        raise RequestFailed("the provider did not respond in time") from None
    except OSError as error:
        raise RequestFailed(f"cannot read credentials or certificates: {error}") from None
    except Exception as error:
        # The libraries raise many types for malformed input, with texts that may quote it.
        raise RequestFailed(f"malformed credentials or response ({type(error).__name__}). Check both") from None
