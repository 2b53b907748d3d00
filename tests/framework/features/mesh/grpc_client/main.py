"""Makes one call for each line of the input, and prints its reply or error. A line has a target, and optionally a header."""

import sys
from functools import cache

import grpc
from google.protobuf.wrappers_pb2 import StringValue

connect = cache(grpc.insecure_channel)
for target, *header in map(str.split, sys.stdin):
    call = connect(target).unary_unary("/test.Instance/Name", response_deserializer=StringValue.FromString)
    try:
        print(call(b"", timeout=30, metadata=[tuple(header)] if header else []).value, flush=True)
    except grpc.RpcError as error:
        print(f"error {error.code()} {error.details()!r}", flush=True)
