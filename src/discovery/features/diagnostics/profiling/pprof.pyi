# Generated from pprof.proto by scripts/support/compile_protos.py. Do not edit.
# ruff: noqa
# fmt: off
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

class Profile(Message):
    value_types: MutableSequence[ValueType]; VALUE_TYPES_FIELD_NUMBER: ClassVar[int]
    samples: MutableSequence[Sample]; SAMPLES_FIELD_NUMBER: ClassVar[int]
    mappings: MutableSequence[Mapping]; MAPPINGS_FIELD_NUMBER: ClassVar[int]
    locations: MutableSequence[Location]; LOCATIONS_FIELD_NUMBER: ClassVar[int]
    functions: MutableSequence[Function]; FUNCTIONS_FIELD_NUMBER: ClassVar[int]
    strings: MutableSequence[bytes]; STRINGS_FIELD_NUMBER: ClassVar[int]
    time_ns: int; TIME_NS_FIELD_NUMBER: ClassVar[int]
    duration_ns: int; DURATION_NS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, value_types: Iterable[ValueType] | None = ..., samples: Iterable[Sample] | None = ..., mappings: Iterable[Mapping] | None = ..., locations: Iterable[Location] | None = ..., functions: Iterable[Function] | None = ..., strings: Iterable[bytes] | None = ..., time_ns: int | None = ..., duration_ns: int | None = ...) -> None: ...

class ValueType(Message):
    name: int; NAME_FIELD_NUMBER: ClassVar[int]
    unit: int; UNIT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: int | None = ..., unit: int | None = ...) -> None: ...

class Sample(Message):
    location_ids: MutableSequence[int]; LOCATION_IDS_FIELD_NUMBER: ClassVar[int]
    values: MutableSequence[int]; VALUES_FIELD_NUMBER: ClassVar[int]
    labels: MutableSequence[Label]; LABELS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, location_ids: Iterable[int] | None = ..., values: Iterable[int] | None = ..., labels: Iterable[Label] | None = ...) -> None: ...

class Label(Message):
    key: int; KEY_FIELD_NUMBER: ClassVar[int]
    text: int; TEXT_FIELD_NUMBER: ClassVar[int]
    number: int; NUMBER_FIELD_NUMBER: ClassVar[int]
    unit: int; UNIT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: int | None = ..., text: int | None = ..., number: int | None = ..., unit: int | None = ...) -> None: ...

class Mapping(Message):
    id: int; ID_FIELD_NUMBER: ClassVar[int]
    file_name: int; FILE_NAME_FIELD_NUMBER: ClassVar[int]
    has_functions: bool; HAS_FUNCTIONS_FIELD_NUMBER: ClassVar[int]
    has_files: bool; HAS_FILES_FIELD_NUMBER: ClassVar[int]
    has_lines: bool; HAS_LINES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: int | None = ..., file_name: int | None = ..., has_functions: bool | None = ..., has_files: bool | None = ..., has_lines: bool | None = ...) -> None: ...

class Location(Message):
    id: int; ID_FIELD_NUMBER: ClassVar[int]
    mapping_id: int; MAPPING_ID_FIELD_NUMBER: ClassVar[int]
    lines: MutableSequence[Line]; LINES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: int | None = ..., mapping_id: int | None = ..., lines: Iterable[Line] | None = ...) -> None: ...

class Line(Message):
    function_id: int; FUNCTION_ID_FIELD_NUMBER: ClassVar[int]
    line: int; LINE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, function_id: int | None = ..., line: int | None = ...) -> None: ...

class Function(Message):
    id: int; ID_FIELD_NUMBER: ClassVar[int]
    name: int; NAME_FIELD_NUMBER: ClassVar[int]
    file_name: int; FILE_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: int | None = ..., name: int | None = ..., file_name: int | None = ...) -> None: ...
