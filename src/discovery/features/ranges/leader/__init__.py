"""Duties of the leader of a group, which run the pure rules of `logic/`.

`moves.py` is for every group, `main.py` for the main group, and `duties.py` and `members.py` for ranges. `link.py` connects them
to the other groups.
"""
