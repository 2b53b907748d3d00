"""Text and binary formats of parameters and results, as PostgreSQL's input, output, send and receive functions define them.

Times are written in the style ISO and in UTC, intervals in the style `postgres`.
"""
