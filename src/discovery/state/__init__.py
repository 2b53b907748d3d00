"""The replicated state: the data that each server derives from the Raft log. Begin with `store.py`.

The same log must give the same data on every server, so this package uses no clocks, no randomness and no I/O.

Terms that all modules use:
- A *block* is a list of commands that is stored as one Raft entry.
- The *state index* counts commands, and clients see it as `X-Consul-Index` and `ModifyIndex`. The Raft index counts entries.
- A *topic* names a part of the state that a reader can watch, such as one service. A write *touches* the topics that it changes.
- A *folded* name is a name in lower case (`base.identifiers.fold`). Nodes, services and checks are stored under folded names.
- Work *in steps* is a generator that yields regularly, so that the caller can let other tasks run.

Raft shares the event loop, so long work is divided:

- A read of a long list takes an immutable view at once (`catalog/node_rows.py`, `containers/ordered_map.py`), and then reads the
  view in chunks. `catalog/service_summaries.py` maintains the summaries of services, so that a read need not compute them from
  all instances.
- A dict with a million keys consists of several parts (`containers/large_dict.py`), because a dict moves all its entries when it
  grows.
- A restore or a received snapshot is verified first. Then the old rows are freed and the new rows are loaded, in steps, while
  reads wait.
"""
