"""Tasks that a group's leader runs. They execute the decisions made in `logic/`.

`moves.py` applies to every group, `main.py` to the main group, and `leader_tasks.py` and `members.py` to ranges. `link.py`
connects a leader to the other groups.
"""
