"""Adds the cloud providers to `retry_join`."""

import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from discovery.daemon.features import AgentContext
from discovery.model.errors import RequestFailed
from discovery.tasks import load_module

from . import FEATURE


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    agent.gossip.cloud_providers.update(aws=_find_addresses, k8s=_find_addresses)
    yield


async def _find_addresses(parameters: Mapping[str, str]) -> list[str]:
    """Raise `DiscoveryError`, also for a missing library: the agent may still join through its other entries."""
    try:
        lookup = await load_module(f"{FEATURE.package}.lookup")
        addresses: list[str] = await lookup.find_addresses(parameters, os.environ)
    except ModuleNotFoundError as error:
        raise RequestFailed(FEATURE.describe_missing_library(error)) from None
    return addresses
