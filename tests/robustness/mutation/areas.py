"""Parts of the source that scripts/dev/mutate changes, each with its nearest fast tests."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Area:
    """Glob patterns: `sources` relative to `src/discovery`, and `tests` relative to the repository."""

    sources: list[str]
    tests: list[str]


AREAS = {
    "acl": Area(["acl/*.py"], ["tests/unit/acl/test_*.py", "tests/unit/server/access/test_decisions.py"]),
    "access": Area(
        [
            "acl/config_entries.py",
            "server/access/ca*.py",
            "server/access/entries.py",
            "server/access/guard.py",
            "server/access/keys.py",
            "server/access/transactions.py",
        ],
        ["tests/unit/server/access/test_decisions.py", "tests/unit/server/access/test_reads.py"],
    ),
    "tokens": Area(
        ["server/access/*token*.py", "server/access/port.py", "server/access/resolver.py", "server/access/sources.py"],
        [
            "tests/unit/server/access/test_resolver.py",
            "tests/unit/server/access/test_credentials.py",
            "tests/unit/server/access/test_token_use.py",
            "tests/unit/server/endpoints/test_acl.py",
        ],
    ),
    "store": Area(
        ["state/kv.py", "state/session.py", "state/txn.py", "state/kv_tombstones.py"],
        [
            "tests/unit/state/test_kv.py",
            "tests/unit/state/test_session.py",
            "tests/unit/state/test_txn.py",
            "tests/unit/state/test_indexes.py",
            "tests/unit/state/test_watches.py",
            "tests/unit/state/test_cascades.py",
            "tests/features/ranges/test_state.py",
        ],
    ),
    "endpoints": Area(
        ["http/endpoints/kv.py", "http/endpoints/session.py"],
        ["tests/unit/http/endpoints/test_kv.py", "tests/unit/http/endpoints/test_session_txn.py"],
    ),
    "rpc": Area(
        ["server/endpoints/kv.py", "server/endpoints/txn.py", "server/endpoints/session.py", "server/execution/lock_delays.py"],
        ["tests/unit/server/endpoints/test_keys_and_sessions.py", "tests/unit/server/endpoints/test_lock_delays.py"],
    ),
    "caches": Area(
        ["http/fastpath/response_cache.py", "http/fastpath/cached_queries.py", "reads/read_cache.py", "reads/records.py"],
        [
            "tests/unit/http/fastpath/test_cached_*.py",
            "tests/unit/http/fastpath/test_blocking_queries.py",
            "tests/unit/http/fastpath/test_permissions.py",
            "tests/unit/reads/test_read_cache.py",
        ],
    ),
    "sharing": Area(
        [
            "server/execution/shared_results.py",
            "client/shared_queries.py",
            "reads/views.py",
            "reads/view.py",
            "reads/subscriptions.py",
        ],
        [
            "tests/unit/server/endpoints/test_shared_results.py",
            "tests/unit/client/test_shared_queries.py",
            "tests/unit/reads/test_views.py",
        ],
    ),
    "admission": Area(["server/leader/admission.py"], ["tests/unit/server/leader/test_admission.py"]),
    "callers": Area(
        [f"features/callers/{name}.py" for name in ("answer", "record", "store")],
        [f"tests/features/callers/test_{name}.py" for name in ("answer", "record", "store")],
    ),
    "dataplane": Area(
        ["features/dataplane/*.py"], ["tests/features/dataplane/test_*.py", "tests/agents/acl/test_grpc_access.py"]
    ),
    "peering": Area(
        [f"features/peering/{name}.py" for name in ("state/*", "exporter", "importer", "status")],
        [f"tests/features/peering/test_{name}.py" for name in ("state", "status", "streams", "hostile_peer")],
    ),
}
# Parts of the names of tests that are left out. A survivor would wait for each of them.
SLOW_TESTS = [
    "without_leader_ends_queries",
    "without_quorum_ends_queries",
    "test_view_equals_a_direct_read_at_its_index",
    "test_default_consistency_needs_a_leader",
    "although_the_follower_is_cut_off",
    "test_question_about_a_token_moves",
    "test_nothing_is_written_before_all_servers",
    "test_watch_with_a_callback_is_not_garbage_collected",
]


def expand(directory: Path, patterns: list[str]) -> list[Path]:
    """Return the files that match the patterns. Raise `FileNotFoundError` for a pattern without any."""
    paths = []
    for pattern in patterns:
        if not (found := sorted(directory.glob(pattern))):
            raise FileNotFoundError(f"No file matches {directory / pattern}. Correct the pattern in {__file__}.")
        paths += found
    return paths
