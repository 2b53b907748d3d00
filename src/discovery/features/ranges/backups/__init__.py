"""Backups of a cluster with ranges. No process holds the whole archive, or the rows of all ranges.

In an archive, the snapshot of the main group is followed by one for each range that has a span, in the order of the table.

- `views.py` runs in each range, and holds its rows of one moment while a server reads them.
- `save.py` attaches these views to the snapshot of the main group. It blocks no move, but fails if one has interfered.
- `restore.py` loads the rows into new ranges, and puts those in place of the old ones when the main state has been replaced.
"""
