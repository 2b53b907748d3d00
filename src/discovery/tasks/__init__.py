"""Background tasks, their failures, and long work on the event loop.

No task may fail unnoticed (`supervision.py`). Start each task with `start_task` or `BackgroundTasks.spawn`, which log and count
an unexpected exception. Run a task that the agent needs with `keep_running`, or with `stop_agent_on_failure` if it cannot be
repeated. `follow` repeats a blocking query (`blocking_queries.py`).

Raft shares the event loop, so no callback may take more than 50 ms of CPU time. `python -m benchmarks.parts.loop_callbacks`
finds callbacks that take longer. Long work is a generator that `steps.py` runs with pauses, and `scheduler.py` decides whose work
runs next. `group_commit.py` combines requests that arrive together.

Large libraries and features are imported in a thread when they are first needed (`imports.py`), so restart an agent after
upgrading its files.
"""

from . import running_time, runtime
from .blocking_queries import Pacing, follow
from .group_commit import LARGE_GROUP, MAX_GROUP, GroupCommit, replace_outcomes, wait_while_growing
from .imports import is_loaded, load_module
from .ordered_set import OrderedSet
from .request_context import client_address, is_request_counted
from .scheduler import MAX_WORK_SECONDS, STEP_SECONDS, Account, Pauses, Usage, WorkScheduler, charge, get_scheduler
from .steps import (
    ReadAhead,
    find_long_lists,
    in_batches,
    join_in_steps,
    map_in_batches,
    release_in_steps,
    run_in_steps,
    sort_in_steps,
)
from .supervision import (
    RESTART_SECONDS,
    BackgroundTasks,
    Errors,
    Guard,
    cancel_task,
    keep_running,
    report_failure,
    start_task,
    stop_agent_on_failure,
    supervise,
)
from .threads import CONFIG_THREADS, DATA_THREADS, RAFT_THREADS, ThreadPool
from .timeouts import MinimumRate, finish_by, interrupted_by

__all__ = [
    "CONFIG_THREADS",
    "DATA_THREADS",
    "LARGE_GROUP",
    "MAX_GROUP",
    "MAX_WORK_SECONDS",
    "RAFT_THREADS",
    "RESTART_SECONDS",
    "STEP_SECONDS",
    "Account",
    "BackgroundTasks",
    "Errors",
    "GroupCommit",
    "Guard",
    "MinimumRate",
    "OrderedSet",
    "Pacing",
    "Pauses",
    "ReadAhead",
    "ThreadPool",
    "Usage",
    "WorkScheduler",
    "cancel_task",
    "charge",
    "client_address",
    "find_long_lists",
    "finish_by",
    "follow",
    "get_scheduler",
    "in_batches",
    "interrupted_by",
    "is_loaded",
    "is_request_counted",
    "join_in_steps",
    "keep_running",
    "load_module",
    "map_in_batches",
    "release_in_steps",
    "replace_outcomes",
    "report_failure",
    "run_in_steps",
    "running_time",
    "runtime",
    "sort_in_steps",
    "start_task",
    "stop_agent_on_failure",
    "supervise",
    "wait_while_growing",
]
