"""The replicated state: a deterministic function of the log. No clocks, no randomness, no I/O. Begin with `store.py`.

A state index (`X-Consul-Index`, `ModifyIndex`) counts commands, while a Raft index counts blocks of commands.

Raft shares the event loop, so long work is divided:

- Reads of long lists take an immutable view at once (`node_rows.py`, `ordered_map.py`) and read it in chunks.
  `service_summaries.py` has the summaries of services, so that they need not be computed from all instances.
- Dicts with a million keys consist of several parts (`large_dict.py`), because a dict moves all its entries when it grows.
- A restore or a received snapshot is verified first. Then the old rows are released and the new ones loaded, in steps, while
  reads wait.
"""
