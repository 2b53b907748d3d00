"""Fast path: answers frequent requests without a handler or a task.

- `cached_queries.py` sends an encoded response again until its watch fires: on the leader while it holds its lease, and on any
  server for stale reads. Identical blocking queries share one read. A full cache stores only responses to repeated requests.
- `key_requests.py` executes the plain reads and writes of single keys of one loop iteration together.
"""
