# Generated from grpc_messages.proto by scripts/support/compile_protos.py. Do not edit.
# ruff: noqa
# fmt: off
"""One protobuf class for each message of `grpc_messages.proto`."""

from base64 import b64decode

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

_FILE = DescriptorPool().AddSerializedFile(b64decode(b"""
ChNncnBjX21lc3NhZ2VzLnByb3RvIi4KEkhlYWx0aENoZWNrUmVxdWVzdBIYCgdzZXJ2aWNlGAEgASgJUgdzZXJ2aWNlIpQBChNIZWFsdGhDaGVja1Jlc3BvbnNlEjMK
BnN0YXR1cxgBIAEoDjIbLkhlYWx0aENoZWNrUmVzcG9uc2UuU3RhdHVzUgZzdGF0dXMiSAoGU3RhdHVzEgsKB1VOS05PV04QABILCgdTRVJWSU5HEAESDwoLTk9UX1NF
UlZJTkcQAhITCg9TRVJWSUNFX1VOS05PV04QA2IGcHJvdG8z
"""))
globals().update({name: GetMessageClass(descriptor) for name, descriptor in _FILE.message_types_by_name.items()})
