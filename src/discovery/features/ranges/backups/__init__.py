"""Backup and restore for a cluster with ranges. Data is streamed, so no process holds the whole archive or all ranges' rows.

An archive contains the main group's snapshot, followed by one snapshot for each range that has a span, in table order.

- `views.py` runs in each range process. It holds a *view*, a point-in-time copy of a range's rows, while a server reads it.
- `save.py` appends these views to the main group's snapshot. It never blocks a move: if a move interferes, the save restarts.
- `restore.py` loads the rows into new ranges, which replace the old ones once the main group's state has been replaced.
"""
