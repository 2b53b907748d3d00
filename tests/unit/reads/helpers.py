"""The parts of `reads/`, put together as an agent does."""

import random
from unittest.mock import AsyncMock

from discovery.config.options import Options
from discovery.reads.read_cache import ReadCache
from discovery.reads.reconnection import Recovery
from discovery.reads.records import Records
from discovery.reads.subscriptions import Subscriptions
from discovery.reads.views import ViewOptions, Views
from discovery.telemetry import Metrics
from tests.unit.http.identities import UNRESTRICTED


def create_cache(delegate, identities=UNRESTRICTED):
    return ReadCache(delegate, identities, Records(identities, "dc1"))


def create_views(source, identities, admit=lambda: True):
    """Return the views and their subscriptions."""
    records, metrics, rng, options = Records(identities, "dc1"), Metrics(node="client"), random.Random(0), Options()
    recovery = Recovery("dc1", AsyncMock(), records.cluster, lambda _: False)
    subscriptions = Subscriptions(source, records, recovery, admit, metrics, rng)
    times = (options.default_query_time, options.max_query_time, options.performance.rpc_hold_timeout)
    return Views(ViewOptions(True, *times), subscriptions, records, AsyncMock(), metrics, rng), subscriptions
