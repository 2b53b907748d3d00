"""Lookups with environment variables."""

import os
from collections.abc import Mapping
from unittest import mock

from discovery.features.cloud_join import agent


async def find_addresses(parameters: Mapping[str, str], variables: Mapping[str, str]) -> list[str]:
    with mock.patch.dict(os.environ, variables):
        return await agent.find_addresses(parameters)
