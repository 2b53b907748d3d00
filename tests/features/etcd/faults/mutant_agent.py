"""Agent with the planted bug that the first argument names."""

import runpy
import sys
from typing import Any
from unittest.mock import patch

from discovery.features.etcd.rpc.backend import ServerBackend
from discovery.features.etcd.state.store import EtcdStore

_changes_from = EtcdStore.changes_from


async def _skip_barrier(_backend: ServerBackend) -> None:
    return


def _skip_deletions(store: EtcdStore, revision: int) -> Any:
    return (pair for pair in _changes_from(store, revision) if pair.version)


_MUTANTS: dict[str, Any] = {
    "reads_without_barrier": patch.object(ServerBackend, "barrier", _skip_barrier),
    "watches_without_deletions": patch.object(EtcdStore, "changes_from", _skip_deletions),
}

if __name__ == "__main__":
    with _MUTANTS[sys.argv.pop(1)]:
        runpy.run_module("discovery", run_name="__main__")
