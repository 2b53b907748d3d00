"""Recording of the history.

`source.py` reads changes from a server's store, `followers.py` requests them in loops, and `writer.py` stores them in the file.
`recorder.py` starts these parts, and starts them again after a failure.
"""
