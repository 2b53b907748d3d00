"""Recording of the history: a server reads changes in `source.py`, `followers.py` asks for them, and `writer.py` stores them."""
