"""The gRPC server, for the agent's gRPC ports and for features with a port of their own. It needs no protobuf library.

A call passes `server.py`, `connection.py` (with `wire/http2/`) and `http2_call.py`, and reaches its handler through `calls.py`.
Source: the gRPC document "gRPC over HTTP2".
"""
