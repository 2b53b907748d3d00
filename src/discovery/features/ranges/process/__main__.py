"""Entry point of a range process. Only a server starts this process."""

from functools import partial

from discovery.daemon.children.child import run_child
from discovery.daemon.monitors.garbage_collection import configure_collector

from ..leader import leader_tasks
from ..routing import parts
from .group import RangeGroup
from .host import serve


def _install(group: RangeGroup) -> None:
    """Install the endpoints and leader tasks that a range needs in addition to its KV and transaction endpoints."""
    parts.install(group)
    leader_tasks.install(group)


main = partial(serve, _install)

if __name__ == "__main__":
    configure_collector()
    run_child(main)
