"""Compile `src/discovery/features/etcd/api/messages/etcd.proto` to descriptors and type hints.

Usage: .venv/bin/python scripts/support/etcd_messages.py [OUTPUT_DIRECTORY]
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet

PACKAGE = Path(__file__).resolve().parents[2] / "src/discovery/features/etcd/api/messages"
SCALARS = {
    FieldDescriptorProto.TYPE_BOOL: "bool",
    FieldDescriptorProto.TYPE_BYTES: "bytes",
    FieldDescriptorProto.TYPE_STRING: "str",
}
PREAMBLE = """\
# Generated from etcd.proto by scripts/support/etcd_messages.py. Do not edit.
from collections.abc import MutableSequence
from typing import Any, ClassVar, Self, dataclass_transform

class DecodeError(Exception): ...

@dataclass_transform(kw_only_default=True)
class Message:
    DESCRIPTOR: ClassVar[Any]
    @classmethod
    def FromString(cls, data: bytes | memoryview) -> Self: ...
    def SerializeToString(self) -> bytes: ...
    def MergeFromString(self, data: bytes | memoryview) -> int: ...
    def CopyFrom(self, other: Self) -> None: ...
    def ByteSize(self) -> int: ...
    def HasField(self, name: str) -> bool: ...
    def ClearField(self, name: str) -> None: ...
    def ListFields(self) -> list[tuple[Any, Any]]: ...
    def WhichOneof(self, name: str) -> str | None: ...
"""


def compile_proto() -> FileDescriptorProto:
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "descriptors")
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{PACKAGE}", f"-o{output}", "etcd.proto"], check=True)
        return FileDescriptorSet.FromString(output.read_bytes()).file[0]


def type_hint(field: FieldDescriptorProto) -> str:
    name: str = field.type_name.rpartition(".")[2] if field.type == field.TYPE_MESSAGE else SCALARS.get(field.type, "int")
    return f"MutableSequence[{name}]" if field.label == field.LABEL_REPEATED else name


def class_lines(message: DescriptorProto) -> Iterator[str]:
    yield f"\nclass {message.name}(Message):{'' if message.field else ' ...'}\n"
    for enum in message.enum_type:
        yield from (f"    {value.name}: ClassVar[int]\n" for value in enum.value)
    yield from (f"    {field.name}: {type_hint(field)} = ...\n" for field in message.field)


def main(directory: Path) -> None:
    file = compile_proto()
    (directory / "etcd.binpb").write_bytes(file.SerializeToString(deterministic=True))
    (directory / "__init__.pyi").write_text(PREAMBLE + "".join(line for each in file.message_type for line in class_lines(each)))


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else PACKAGE)
