"""Recording of changes into the history.

`source.py` reads changes from a server's state store, the loops in `followers.py` fetch them, and `writer.py` stores them in the
file. `recorder.py` starts these components and restarts them after a failure. On a new server, `copying.py` runs first.
"""
