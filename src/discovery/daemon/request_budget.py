"""Size of the agent's budget for requests in flight (`tasks/request_budget.py`), and its report for `doctor`."""

from contextlib import suppress
from contextvars import Context
from typing import Final

from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError
from discovery.config.options import Options
from discovery.syntax.byte_sizes import parse_size
from discovery.tasks import BackgroundTasks, runtime, start_task
from discovery.tasks.request_budget import MEMORY_FRACTION, Owner, get_request_budget
from discovery.telemetry.process_memory import read_memory_limit

from . import open_files

_MAX_CLIENT_BYTES: Final = 512 << 20
"""Default budget of a client agent on a large machine, whose memory belongs to the applications."""
_REPORTED_SECONDS: Final = 300.0


def limit_requests(options: Options) -> None:
    """Size the budget. The `MemoryMonitor` of a server sets its memory, which depends on the size of the data."""
    budget = get_request_budget()
    # The other half is for checks, gossip, Raft, RPC, DNS and files.
    budget.max_descriptors = open_files.get_limit() // 2
    if not options.server and options.limits.max_memory:
        budget.max_bytes = int(parse_size(options.limits.max_memory) * MEMORY_FRACTION)
    elif not options.server:
        budget.max_bytes = min(int(read_memory_limit() * MEMORY_FRACTION), _MAX_CLIENT_BYTES)
    budget.enforce()


def look_up_token(identities: Identities, tasks: BackgroundTasks, owner: Owner) -> None:
    """Resolve a token for `describe_rejections` in the background. A client agent forwards most tokens unchecked."""
    if owner.token:
        tasks.add(start_task(identities.resolve(owner.token), expected=(DiscoveryError,), context=Context()))


def describe_rejections(identities: Identities) -> dict[str, str]:
    """Return the caller of the last rejected request, or nothing if there was none in five minutes. `token` is an accessor ID."""
    budget = get_request_budget()
    last = budget.last_rejection
    if last is None or (seconds := runtime.monotonic() - last.at) > _REPORTED_SECONDS:
        return {}
    accessor = ""
    with suppress(DiscoveryError):
        accessor = identities.find(last.owner.token).known_accessor if last.owner.token else ""
    return {
        "count": str(budget.rejections),
        "seconds_ago": f"{seconds:.0f}",
        "resource": last.resource,
        "client": last.owner.address,
        "endpoint": last.owner.endpoint,
        "token": accessor,
    }
