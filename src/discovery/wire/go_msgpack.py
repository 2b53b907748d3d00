"""Encoding of Consul's RPC messages: converts msgspec Structs to Go's MessagePack dialect and back.

A Go struct is encoded as a map from field names to values, sorted by name. nil slices, maps and pointers are encoded as nil.
Consul's agents encode text and byte slices in the same way, with the old "raw" family. They also decode the newer families, which
this module uses.

Like Go's decoder, this one converts each value to the type of its field: missing and nil fields become zero values, unknown
fields are ignored, and raw data becomes text or bytes. msgspec alone can decode the messages of our own agents, which is the fast
path. All other messages are unpacked and then converted by functions that are built once for each type.
"""

from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from functools import cache, partial
from types import UnionType
from typing import Any, Final, NoReturn, Union, cast, get_args, get_origin

import msgpack
import msgspec
from msgspec import inspect

from discovery.model.rpc.delegate import SharedResult
from discovery.syntax.timestamp import Timestamp

Buffer = bytes | bytearray | memoryview

Converter = Callable[[Any], Any]
"""Function that converts an unpacked value to the type of a field. Unpacked text is still bytes."""

ZeroFactory = Callable[[], Any]
"""Function that returns the value for a missing or nil field."""

FieldConverters = dict[bytes, tuple[str, Converter, bool]]
"""Conversion of a Struct's fields, by encoded field name: attribute name, converter, and whether None is allowed."""


class DecodeError(ValueError):
    """Data that is not a MessagePack object, or does not fit the type. The text names the field."""


def encode(value: object) -> bytes:
    """Encode a Struct, or a value of a built-in type."""
    return _encoder.encode(value)


def encode_each(values: Iterable[object]) -> list[bytes]:
    return list(map(encode_unsorted, values))


def encode_in_chunks(value: object, shared: SharedResult | None = None) -> Iterator[bytes]:
    """Encode a value in chunks, so that other tasks can run between them.

    Only a Struct with a long list or with a `shared` field has several chunks. The chunks of the shared field are encoded only
    once for all replies that contain it.
    """
    names = (name for name in getattr(value, "__struct_fields__", ()) if _is_long_list(getattr(value, name)))
    name = next(names, None) if shared is None else shared.field
    template = encode(msgspec.structs.replace(cast(msgspec.Struct, value), **{name: _PLACEHOLDER})) if name is not None else b""
    if name is None or template.count(_ENCODED_PLACEHOLDER) != 1:
        yield encode(value)
        return
    items = getattr(value, name)
    before, _, after = template.partition(_ENCODED_PLACEHOLDER)
    if shared is not None and type(items) is not list:
        yield from (before, shared.encode_once("msgpack", partial(encode, items)), after)
        return
    yield before + _encode_array_header(len(items))
    for start in range(0, len(items), _ITEMS_PER_CHUNK):
        encode_chunk = partial(_encode_items, items, start)
        yield encode_chunk() if shared is None else shared.encode_once(("msgpack", start), encode_chunk)
    yield after


def _encode_items(items: list[Any], start: int) -> bytes:
    chunk = items[start : start + _ITEMS_PER_CHUNK]
    return encode(chunk)[len(_encode_array_header(len(chunk))) :]


def _is_long_list(value: object) -> bool:
    return type(value) is list and len(value) > _ITEMS_PER_CHUNK


def _encode_array_header(count: int) -> bytes:
    if count < 16:
        return bytes((0x90 | count,))
    return b"\xdc" + count.to_bytes(2, "big") if count < 1 << 16 else b"\xdd" + count.to_bytes(4, "big")


def _encode_map_header(count: int) -> bytes:
    return bytes((0x80 | count,)) if count < 16 else b"\xde" + count.to_bytes(2, "big")


def _to_builtin(value: object) -> int | str | bytes:
    """Convert subclasses of int and str, such as `Duration`, for the encoder."""
    if isinstance(value, Timestamp):
        return value.to_go()
    if isinstance(value, int):
        return int(value)
    if isinstance(value, str):
        return str(value)
    raise TypeError(f"cannot encode {type(value).__name__} for Go")


_encoder: Final = msgspec.msgpack.Encoder(enc_hook=_to_builtin, order="sorted")
encode_unsorted: Final = msgspec.msgpack.Encoder(enc_hook=_to_builtin).encode
"""Like `encode`, but without sorting the fields. That almost doubles the time, and Go's decoder does not need it."""
_json_encoder: Final = msgspec.json.Encoder(enc_hook=_to_builtin, order="deterministic")
_FAST_DECODER_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_ITEMS_PER_CHUNK: Final = 64
_PLACEHOLDER: Final = "\x00placeholder for a long list\x00"
"""Value that replaces a long list while the rest of its Struct is encoded."""
_ENCODED_PLACEHOLDER: Final = _encoder.encode(_PLACEHOLDER)


# --- Decoders --------------------------------------------------------------------------------------------------------


def decode[T](data: Buffer, value_type: type[T]) -> T:
    """Decode one object of the given type. Raises `DecodeError`."""
    return cast(T, make_decoder(cast(Hashable, value_type))(data))


def decode_each[T](objects: Sequence[Buffer], value_type: type[T]) -> list[T]:
    """Decode several objects like `decode`, but faster."""
    try:
        return list(map(_make_fast_decoder(cast(Hashable, value_type)).decode, objects))
    except _FAST_DECODER_ERRORS:
        return [decode(data, value_type) for data in objects]


def check_untyped(values: Sequence[object]) -> None:
    """Raise `DecodeError` if an untyped field has a value that JSON cannot express. All `values` have the same type.

    The fast decoder accepts any value in such a field, for example a map with numbers as keys. Once that value is stored, every
    JSON response that contains it would fail.
    """
    if values and _has_untyped(cast(Hashable, type(values[0]))):
        try:
            _json_encoder.encode(values)
        except TypeError:
            raise DecodeError("a free-form setting has a key or value that JSON cannot express, expected text as keys") from None


@cache
def _has_untyped(value_type: Hashable) -> bool:
    pending: list[Any] = [value_type]
    seen = set()
    while pending:
        if (kind := pending.pop()) not in seen:
            seen.add(kind)
            is_struct = isinstance(kind, type) and issubclass(kind, msgspec.Struct)
            pending += [field.type for field in msgspec.structs.fields(kind)] if is_struct else get_args(kind)
    return Any in seen


@cache
def _make_fast_decoder(value_type: Hashable) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(cast(type, value_type), dec_hook=_from_builtin)


@cache
def make_decoder(value_type: Hashable) -> Callable[[Buffer], Any]:
    """Return the function that decodes objects of a type. Callers on a hot path should store it."""
    decode_slowly = make_fallback_decoder(value_type)
    fast_decoder = _make_fast_decoder(value_type)

    def decode_data(data: Buffer) -> Any:
        try:
            return fast_decoder.decode(data)
        except _FAST_DECODER_ERRORS:
            return decode_slowly(data)

    return decode_data


def make_fallback_decoder(value_type: Hashable) -> Callable[[Buffer], Any]:
    """Return a function that decodes all valid encodings of a type, without the fast path."""
    info = inspect.type_info(value_type)
    convert = _make_converter(info)
    make_zero = _get_zero_factory(info)

    def decode_data(data: Buffer) -> Any:
        value = unpack(data)
        return make_zero() if value is None else convert(value)

    return decode_data


def _from_builtin(value_type: type, value: Any) -> Any:
    if value_type is Timestamp:
        return _to_timestamp(value)
    return value if value_type is object else value_type(value)


def decode_in_steps[T](data: Buffer, value_type: type[T]) -> Generator[None, None, T]:
    """Decode one Struct like `decode`, but in steps, so that the caller can let other tasks run in between.

    The generator yields after each batch of items of a list field. All other fields are decoded together in the last step.
    """
    with memoryview(data) as view:
        lists = _list_fields(cast(Hashable, value_type))
        scanner = _Scanner(view)
        items: dict[str, list[Any]] = {}
        rest: list[memoryview] = []
        count = scanner.read_map_header()
        for _ in range(count):
            start = scanner.position
            field = lists.get(scanner.read_key())
            length = scanner.read_array_header() if field is not None else None
            if field is None or length is None:
                scanner.skip()
                rest.append(view[start : scanner.position])
                continue
            name, decode_list = field
            items[name] = []
            for batch, batch_length in scanner.read_batches(length):
                items[name] += decode_list(_encode_array_header(batch_length) + batch)
                yield
        value = decode(_encode_map_header(count - len(items)) + b"".join(rest), value_type)
    return cast(T, msgspec.structs.replace(cast(msgspec.Struct, value), **items))


@cache
def _list_fields(struct_type: Hashable) -> dict[bytes, tuple[str, Callable[[Buffer], Any]]]:
    """Return the attribute name and the decoder of each list field of a Struct. The key is the encoded field name."""
    fields: dict[bytes, tuple[str, Callable[[Buffer], Any]]] = {}
    for field in msgspec.structs.fields(cast(type[msgspec.Struct], struct_type)):
        for kind in get_args(field.type) if get_origin(field.type) in (Union, UnionType) else (field.type,):
            if get_origin(kind) is list:
                fields[field.encode_name.encode()] = (field.name, make_decoder(kind))
    return fields


class _Scanner:
    """Finds the parts of an encoded object without decoding them. All methods raise `DecodeError` for invalid data."""

    def __init__(self, data: memoryview) -> None:
        self._data = data
        self._fed = 0
        self._unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=len(data) + _SCANNED_BYTES)

    @property
    def position(self) -> int:
        return int(self._unpacker.tell())

    def read_map_header(self) -> int:
        return int(self._read(self._unpacker.read_map_header))

    def read_key(self) -> bytes:
        key = self._read(self._unpacker.unpack)
        return key if isinstance(key, bytes) else b""

    def read_array_header(self) -> int | None:
        """Return the length of the next object if it is an array. Otherwise return None and do not move."""
        if self.position >= len(self._data) or not _is_array(self._data[self.position]):
            return None
        return int(self._read(self._unpacker.read_array_header))

    def skip(self) -> None:
        self._read(self._unpacker.skip)

    def read_batches(self, count: int) -> Iterator[tuple[memoryview, int]]:
        """Yield the next `count` objects in batches. Each batch is a pair: the encoded objects, and how many they are."""
        start = self.position
        length = 0
        for _ in range(count):
            self._read(self._unpacker.skip)
            length += 1
            if length == _DECODED_ITEMS or self.position - start >= _DECODED_BYTES:
                yield self._data[start : self.position], length
                start = self.position
                length = 0
        if length:
            yield self._data[start : self.position], length

    def _read(self, read: Callable[[], Any]) -> Any:
        """Call a method of the unpacker, and pass it more data if it needs some."""
        while True:
            try:
                return read()
            except msgpack.OutOfData:
                if self._fed >= len(self._data):
                    raise DecodeError("invalid message: unexpected end of data") from None
                self._unpacker.feed(self._data[self._fed : self._fed + _SCANNED_BYTES])
                self._fed += _SCANNED_BYTES
            except (ValueError, TypeError, msgpack.UnpackException) as error:
                raise DecodeError(f"invalid message: {str(error) or type(error).__name__}") from error


def _is_array(first_byte: int) -> bool:
    return first_byte & 0xF0 == 0x90 or first_byte in (0xDC, 0xDD)


_SCANNED_BYTES: Final = 64 * 1024
_DECODED_BYTES: Final = 64 * 1024
_DECODED_ITEMS: Final = 256


def unpack(data: Buffer) -> Any:
    """Decode one object without a type. Text is returned as bytes. Raises `DecodeError`."""
    try:
        return msgpack.unpackb(data, raw=True, strict_map_key=False)
    except (ValueError, TypeError, RecursionError) as error:
        raise DecodeError(f"invalid message: {str(error) or type(error).__name__}") from error


# --- Conversion of scalar values -------------------------------------------------------------------------------------


def _raise_mismatch(expected: str, value: object) -> NoReturn:
    raise DecodeError(f"expected {expected}, got {type(value).__name__}")


def _to_text(value: object) -> str:
    if type(value) is not bytes:
        _raise_mismatch("string", value)
    try:
        return value.decode()
    except UnicodeDecodeError:
        # Go strings may contain any bytes, for example the output of a check. Our Structs contain Unicode, like JSON.
        return value.decode(errors="replace")


def _to_bytes(value: object) -> bytes:
    if type(value) is bytes:
        return value
    _raise_mismatch("bytes", value)


def _to_timestamp(value: object) -> Timestamp:
    try:
        return Timestamp.from_go(_to_bytes(value))
    except ValueError as error:
        raise DecodeError(str(error)) from None


def _to_int(value: object) -> int:
    if type(value) is int:
        return value
    _raise_mismatch("integer", value)


def _to_unsigned(value: object) -> int:
    number = _to_int(value)
    if number < 0:
        raise DecodeError(f"expected unsigned integer, got {number}")
    return number


def _to_bool(value: object) -> bool:
    if type(value) is bool:
        return value
    _raise_mismatch("bool", value)


def _to_float(value: object) -> float:
    if type(value) is float or type(value) is int:
        return float(value)
    _raise_mismatch("float", value)


def _to_untyped(value: object) -> object:
    """Convert a value for a field without a type. Bytes become text if they are valid UTF-8."""
    if type(value) is bytes:
        try:
            return value.decode()
        except UnicodeDecodeError:
            return value
    if type(value) is list:
        return [_to_untyped(item) for item in value]
    if type(value) is dict:
        return {_to_text(key): _to_untyped(item) for key, item in value.items()}
    if isinstance(value, msgpack.ExtType | msgpack.Timestamp):
        _raise_mismatch("a value that JSON can express", value)
    return value


_SCALARS: Final[dict[type[inspect.Type], tuple[Converter, ZeroFactory]]] = {
    inspect.AnyType: (_to_untyped, lambda: None),
    inspect.NoneType: (lambda _: None, lambda: None),
    inspect.BoolType: (_to_bool, bool),
    inspect.IntType: (_to_int, int),
    inspect.FloatType: (_to_float, float),
    inspect.StrType: (_to_text, str),
    inspect.BytesType: (_to_bytes, bytes),
}
"""Converter and zero value of each scalar type."""

_COLLECTIONS: Final[dict[type[inspect.Type], type]] = {
    inspect.ListType: list,
    inspect.VarTupleType: tuple,
    inspect.SetType: set,
    inspect.FrozenSetType: frozenset,
}


# --- Converters of types ---------------------------------------------------------------------------------------------


def _make_converter(info: inspect.Type) -> Converter:
    if isinstance(info, inspect.Metadata):
        return _make_converter(info.type)
    if isinstance(info, inspect.IntType) and info.ge is not None and info.ge >= 0:
        return _to_unsigned
    if type(info) in _SCALARS:
        return _SCALARS[type(info)][0]
    if isinstance(info, inspect.StructType):
        return _make_struct_converter(info.cls)
    if isinstance(info, inspect.ListType | inspect.VarTupleType | inspect.SetType | inspect.FrozenSetType):
        return _make_sequence_converter(_COLLECTIONS[type(info)], info.item_type)
    if isinstance(info, inspect.TupleType):
        return _make_tuple_converter(info)
    if isinstance(info, inspect.DictType):
        return _make_dict_converter(info.key_type, info.value_type)
    if isinstance(info, inspect.UnionType):
        return _make_union_converter(info)
    if isinstance(info, inspect.EnumType | inspect.LiteralType):
        return _make_choice_converter(info)
    if isinstance(info, inspect.CustomType):
        return _to_untyped if info.cls is object else _make_subclass_converter(info.cls)
    raise TypeError(f"cannot decode {info} from Go")


def _get_zero_factory(info: inspect.Type) -> ZeroFactory:
    if isinstance(info, inspect.Metadata):
        return _get_zero_factory(info.type)
    if type(info) in _SCALARS:
        return _SCALARS[type(info)][1]
    if type(info) in _COLLECTIONS:
        return _COLLECTIONS[type(info)]
    if isinstance(info, inspect.TupleType):
        zeros = [_get_zero_factory(item_type) for item_type in info.item_types]
        return lambda: tuple(make_zero() for make_zero in zeros)
    if isinstance(info, inspect.DictType):
        return dict
    if isinstance(info, inspect.StructType):
        convert = _make_struct_converter(info.cls)
        return lambda: convert({})
    if isinstance(info, inspect.UnionType) and info.includes_none:
        return lambda: None
    if isinstance(info, inspect.EnumType | inspect.LiteralType):
        convert = _make_choice_converter(info)
        return lambda: convert(b"")
    if isinstance(info, inspect.CustomType):
        return (lambda: None) if info.cls is object else cast(ZeroFactory, info.cls)
    raise TypeError(f"no zero value for {info}")


def _make_sequence_converter(collection_type: type, item_type: inspect.Type) -> Converter:
    convert = _make_converter(item_type)
    make_zero = _get_zero_factory(item_type)

    def to_sequence(value: object) -> object:
        if type(value) is not list:
            _raise_mismatch("list", value)
        items = [make_zero() if item is None else convert(item) for item in value]
        return items if collection_type is list else collection_type(items)

    return to_sequence


def _make_tuple_converter(info: inspect.TupleType) -> Converter:
    converters = [_make_converter(item_type) for item_type in info.item_types]

    def to_tuple(value: object) -> object:
        if type(value) is not list or len(value) != len(converters):
            _raise_mismatch(f"list of {len(converters)} items", value)
        return tuple(convert(item) for convert, item in zip(converters, value, strict=True))

    return to_tuple


def _make_dict_converter(key_type: inspect.Type, value_type: inspect.Type) -> Converter:
    convert_key = _make_converter(key_type)
    convert = _make_converter(value_type)
    make_zero = _get_zero_factory(value_type)

    def to_dict(value: object) -> object:
        if type(value) is not dict:
            _raise_mismatch("map", value)
        return {convert_key(key): make_zero() if item is None else convert(item) for key, item in value.items()}

    return to_dict


def _make_union_converter(info: inspect.UnionType) -> Converter:
    """Return the converter for an optional type `X | None`.

    It is the converter of `X`, because converters never get nil.
    """
    alternatives = [alternative for alternative in info.types if not isinstance(alternative, inspect.NoneType)]
    return _make_converter(alternatives[0]) if len(alternatives) == 1 else _to_untyped


def _make_subclass_converter(cls: type) -> Converter:
    if cls is Timestamp:
        return _to_timestamp
    for scalar, convert in ((int, _to_int), (str, _to_text)):
        if issubclass(cls, scalar):
            return lambda value: cls(convert(value))
    raise TypeError(f"cannot decode {cls.__name__} from Go")


def _make_choice_converter(info: inspect.EnumType | inspect.LiteralType) -> Converter:
    values = info.values if isinstance(info, inspect.LiteralType) else tuple(item.value for item in info.cls)
    convert: Converter = info.cls if isinstance(info, inspect.EnumType) else lambda untyped: untyped

    def to_choice(value: object) -> object:
        untyped = _to_untyped(value)
        if untyped not in values:
            raise DecodeError(f"expected one of {values}, got {untyped!r}")
        return convert(untyped)

    return to_choice


@cache
def _make_field_converters(cls: type[msgspec.Struct]) -> tuple[FieldConverters, list[tuple[str, ZeroFactory]]]:
    """Return the converters of all fields of a Struct, and the zero values of the fields without a default."""
    info = cast(inspect.StructType, inspect.type_info(cls))
    converters: FieldConverters = {}
    required: list[tuple[str, ZeroFactory]] = []
    for field in info.fields:
        nullable = isinstance(field.type, inspect.UnionType) and field.type.includes_none
        converters[field.encode_name.encode()] = (field.name, _make_converter(field.type), nullable)
        if field.required:
            required.append((field.name, _get_zero_factory(field.type)))
    return converters, required


def _make_struct_converter(cls: type[msgspec.Struct]) -> Converter:
    converters: FieldConverters | None = None
    required: list[tuple[str, ZeroFactory]] = []

    def to_struct(value: object) -> object:
        nonlocal converters, required
        if converters is None:
            # The converters are built at the first use, because a type may contain itself.
            converters, required = _make_field_converters(cls)
        if type(value) is not dict:
            _raise_mismatch(cls.__name__, value)
        values: dict[str, object] = {}
        for key, item in value.items():
            field = converters.get(key)
            if field is None:
                continue
            name, convert, nullable = field
            if item is not None:
                try:
                    values[name] = convert(item)
                except DecodeError as error:
                    raise DecodeError(f"{cls.__name__}.{key.decode()}: {error}") from None
            elif nullable:
                values[name] = None
        for name, make_zero in required:
            if name not in values:
                values[name] = make_zero()
        return cls(**values)

    return to_struct
