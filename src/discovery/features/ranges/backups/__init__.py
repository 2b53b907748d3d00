"""Backups of a cluster with ranges. No process holds the whole archive, or the rows of all ranges.

In an archive, the snapshot of the main group is followed by one for each range that has a span, in the order of the table.

- `views.py` runs in each range process, and holds a range's rows of one moment while a server reads them.
- `save.py` attaches these views to the snapshot of the main group.
  It blocks no move: if one interferes, the save begins again.
- `restore.py` loads the rows into new ranges, and puts those in place of the old ones when the main state has been replaced.
"""
