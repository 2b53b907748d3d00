"""One protobuf class for each message of `etcd.proto`.

`scripts/support/etcd_messages.py` compiles that file to `etcd.binpb` and writes the type hints in `__init__.pyi`. Unlike
generated Python code, these descriptors work with every version of `protobuf`.
"""

from importlib.resources import files

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError as DecodeError
from google.protobuf.message import Message as Message
from google.protobuf.message_factory import GetMessageClass

# With a separate pool, the names cannot collide with those of a client library in the same process.
_FILE = DescriptorPool().AddSerializedFile((files(__name__) / "etcd.binpb").read_bytes())
globals().update({name: GetMessageClass(descriptor) for name, descriptor in _FILE.message_types_by_name.items()})
