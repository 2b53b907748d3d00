"""Compile each `NAME.proto` in `src/` to the module `NAME.py` and its type stub `NAME.pyi`.

Usage: .venv/bin/python scripts/support/compile_protos.py [OUTPUT_DIRECTORY]

We do not use protoc's Python output, which rejects older versions of the library and registers its names globally. Each of our
modules has its own descriptor pool, so its names cannot collide with those of Envoy's messages or of a client library. For the
same reason, a file cannot import another one. Nested message types and `map` are not supported either. Declare a map as repeated
entries, which has the same encoding and keeps the order.
"""

import subprocess
import sys
import tempfile
import textwrap
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet

SOURCE = Path(__file__).resolve().parents[2] / "src"
SCALARS = {
    FieldDescriptorProto.TYPE_BOOL: "bool",
    FieldDescriptorProto.TYPE_BYTES: "bytes",
    FieldDescriptorProto.TYPE_DOUBLE: "float",
    FieldDescriptorProto.TYPE_STRING: "str",
}
HEADER = """\
# Generated from {name} by scripts/support/compile_protos.py. Do not edit.
# ruff: noqa
# fmt: off
"""
MODULE = '''\
"""One protobuf class for each message of `{name}`."""

from base64 import b64decode

from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

_FILE = DescriptorPool().AddSerializedFile(b64decode(b"""
{descriptor}
"""))
globals().update({{name: GetMessageClass(descriptor) for name, descriptor in _FILE.message_types_by_name.items()}})
'''
STUB = """\
from collections.abc import Iterable, MutableSequence
from typing import Any, ClassVar, Literal, Self

class DecodeError(Exception): ...

class Message:
    DESCRIPTOR: ClassVar[Any]
    @classmethod
    def FromString(cls, data: bytes | memoryview) -> Self: ...
    def SerializeToString(self) -> bytes: ...
    def MergeFromString(self, data: bytes | memoryview) -> int: ...
    def CopyFrom(self, other: Self) -> None: ...
    def SetInParent(self) -> None: ...
    def ByteSize(self) -> int: ...
    def ClearField(self, name: str) -> None: ...
    def ListFields(self) -> list[tuple[Any, Any]]: ...
    def WhichOneof(self, name: str) -> str | None: ...
"""


def compile_proto(path: Path) -> FileDescriptorProto:
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "descriptors")
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{path.parent}", f"-o{output}", path.name], check=True)
        return FileDescriptorSet.FromString(output.read_bytes()).file[0]


def format_type(field: FieldDescriptorProto, container: str) -> str:
    name: str = field.type_name.rpartition(".")[2] if field.type == field.TYPE_MESSAGE else SCALARS.get(field.type, "int")
    return f"{container}[{name}]" if field.label == field.LABEL_REPEATED else name


def has_presence(field: FieldDescriptorProto) -> bool:
    return bool(field.label != field.LABEL_REPEATED and (field.type == field.TYPE_MESSAGE or field.HasField("oneof_index")))


def format_class(message: DescriptorProto) -> Iterator[str]:
    yield f"\nclass {message.name}(Message):{'' if message.field else ' ...'}\n"
    for enum in message.enum_type:
        yield from (f"    {value.name}: ClassVar[int]\n" for value in enum.value)
    for field in message.field:
        yield f"    {field.name}: {format_type(field, 'MutableSequence')}; {field.name.upper()}_FIELD_NUMBER: ClassVar[int]\n"
    if parameters := [f"{field.name}: {format_type(field, 'Iterable')} | None = ..." for field in message.field]:
        yield f"    def __init__(self, *, {', '.join(parameters)}) -> None: ...\n"
    if names := [field.name for field in message.field if has_presence(field)]:
        yield f"    def HasField(self, name: Literal{names}) -> bool: ...\n"


def main(directory: Path) -> None:
    for path in SOURCE.rglob("*.proto"):
        file = compile_proto(path)
        header = HEADER.format(name=path.name)
        descriptor = textwrap.fill(b64encode(file.SerializeToString(deterministic=True)).decode(), 128)
        classes = "".join(line for message in file.message_type for line in format_class(message))
        output = directory / path.relative_to(SOURCE)
        output.parent.mkdir(parents=True, exist_ok=True)
        output.with_suffix(".py").write_text(header + MODULE.format(name=path.name, descriptor=descriptor))
        output.with_suffix(".pyi").write_text(header + STUB + classes)


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else SOURCE)
