# Generated from messages.proto by scripts/support/compile_protos.py. Do not edit.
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

class KeyValue(Message):
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    create_revision: int; CREATE_REVISION_FIELD_NUMBER: ClassVar[int]
    mod_revision: int; MOD_REVISION_FIELD_NUMBER: ClassVar[int]
    version: int; VERSION_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., create_revision: int | None = ..., mod_revision: int | None = ..., version: int | None = ..., value: bytes | None = ..., lease: int | None = ...) -> None: ...

class Lease(Message):
    id: int; ID_FIELD_NUMBER: ClassVar[int]
    ttl: int; TTL_FIELD_NUMBER: ClassVar[int]
    remaining_ttl: int; REMAINING_TTL_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: int | None = ..., ttl: int | None = ..., remaining_ttl: int | None = ...) -> None: ...

class User(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    password_hash: bytes; PASSWORD_HASH_FIELD_NUMBER: ClassVar[int]
    roles: MutableSequence[str]; ROLES_FIELD_NUMBER: ClassVar[int]
    options: UserOptions; OPTIONS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., password_hash: bytes | None = ..., roles: Iterable[str] | None = ..., options: UserOptions | None = ...) -> None: ...
    def HasField(self, name: Literal['name', 'password_hash', 'options']) -> bool: ...

class UserOptions(Message):
    no_password: bool; NO_PASSWORD_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, no_password: bool | None = ...) -> None: ...

class Role(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    permissions: MutableSequence[Permission]; PERMISSIONS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., permissions: Iterable[Permission] | None = ...) -> None: ...
    def HasField(self, name: Literal['name']) -> bool: ...

class Permission(Message):
    kind: int; KIND_FIELD_NUMBER: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, kind: int | None = ..., key: bytes | None = ..., range_end: bytes | None = ...) -> None: ...
    def HasField(self, name: Literal['key', 'range_end']) -> bool: ...

class Record(Message):
    UNKNOWN: ClassVar[int]
    ENTRY: ClassVar[int]
    HARD_STATE: ClassVar[int]
    type: int; TYPE_FIELD_NUMBER: ClassVar[int]
    data: bytes; DATA_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, type: int | None = ..., data: bytes | None = ...) -> None: ...

class HardState(Message):
    term: int; TERM_FIELD_NUMBER: ClassVar[int]
    commit: int; COMMIT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, term: int | None = ..., commit: int | None = ...) -> None: ...

class Entry(Message):
    REQUEST: ClassVar[int]
    type: int; TYPE_FIELD_NUMBER: ClassVar[int]
    term: int; TERM_FIELD_NUMBER: ClassVar[int]
    index: int; INDEX_FIELD_NUMBER: ClassVar[int]
    data: bytes; DATA_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, type: int | None = ..., term: int | None = ..., index: int | None = ..., data: bytes | None = ...) -> None: ...

class Request(Message):
    alarm: Alarm; ALARM_FIELD_NUMBER: ClassVar[int]
    auth_enable: bytes; AUTH_ENABLE_FIELD_NUMBER: ClassVar[int]
    auth_disable: bytes; AUTH_DISABLE_FIELD_NUMBER: ClassVar[int]
    user_add: bytes; USER_ADD_FIELD_NUMBER: ClassVar[int]
    user_delete: bytes; USER_DELETE_FIELD_NUMBER: ClassVar[int]
    user_passwd: bytes; USER_PASSWD_FIELD_NUMBER: ClassVar[int]
    user_grant_role: bytes; USER_GRANT_ROLE_FIELD_NUMBER: ClassVar[int]
    user_revoke_role: bytes; USER_REVOKE_ROLE_FIELD_NUMBER: ClassVar[int]
    role_add: bytes; ROLE_ADD_FIELD_NUMBER: ClassVar[int]
    role_delete: bytes; ROLE_DELETE_FIELD_NUMBER: ClassVar[int]
    role_grant_permission: bytes; ROLE_GRANT_PERMISSION_FIELD_NUMBER: ClassVar[int]
    role_revoke_permission: bytes; ROLE_REVOKE_PERMISSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, alarm: Alarm | None = ..., auth_enable: bytes | None = ..., auth_disable: bytes | None = ..., user_add: bytes | None = ..., user_delete: bytes | None = ..., user_passwd: bytes | None = ..., user_grant_role: bytes | None = ..., user_revoke_role: bytes | None = ..., role_add: bytes | None = ..., role_delete: bytes | None = ..., role_grant_permission: bytes | None = ..., role_revoke_permission: bytes | None = ...) -> None: ...
    def HasField(self, name: Literal['alarm', 'auth_enable', 'auth_disable', 'user_add', 'user_delete', 'user_passwd', 'user_grant_role', 'user_revoke_role', 'role_add', 'role_delete', 'role_grant_permission', 'role_revoke_permission']) -> bool: ...

class Alarm(Message):
    GET: ClassVar[int]
    DEACTIVATE: ClassVar[int]
    action: int; ACTION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, action: int | None = ...) -> None: ...
