"""Conversion of the KV service's requests to operations of the store, and of results to responses."""

from collections.abc import Generator
from functools import lru_cache
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.validation import MAX_NESTED_PARTS

from .encoding import field_prefix, message_field, number_field

_PAIRS_PER_STEP: Final = 512
_RESPONSE_FIELDS: Final = {
    o.RangeResult: m.ResponseOp.RESPONSE_RANGE_FIELD_NUMBER,
    o.PutResult: m.ResponseOp.RESPONSE_PUT_FIELD_NUMBER,
    o.DeleteResult: m.ResponseOp.RESPONSE_DELETE_RANGE_FIELD_NUMBER,
    o.TxnResult: m.ResponseOp.RESPONSE_TXN_FIELD_NUMBER,
}
_COMPARED_FIELDS: Final = {
    o.TARGET_VERSION: "version",
    o.TARGET_CREATE: "create_revision",
    o.TARGET_MOD: "mod_revision",
    o.TARGET_LEASE: "lease",
}


def to_put(request: m.PutRequest) -> o.Put:
    return o.Put(request.key, request.value, request.lease, request.prev_kv, request.ignore_value, request.ignore_lease)


def to_delete(request: m.DeleteRangeRequest) -> o.DeleteRange:
    return o.DeleteRange(request.key, request.range_end, request.prev_kv)


def to_range(request: m.RangeRequest) -> o.Range:
    return o.Range(
        request.key,
        request.range_end,
        request.limit,
        request.revision,
        request.sort_order,
        request.sort_target,
        request.keys_only,
        request.count_only,
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    )


def to_txn(request: m.TxnRequest, max_operations: int) -> o.Txn:
    """Convert a transaction, but spend no time on one that is too long. Raises `EtcdError`."""
    _check_size(request, max_operations, MAX_NESTED_PARTS, 0)
    return _to_txn(request)


def _check_size(txn: m.TxnRequest, max_operations: int, allowed_parts: int, depth: int) -> int:
    """Check a transaction that is nested in `depth` others. Return how many of the allowed nested parts remain."""
    lengths = len(txn.compare), len(txn.success), len(txn.failure)
    max_operations -= max(lengths)
    allowed_parts -= depth * sum(lengths)
    if max_operations < 0 or allowed_parts < 0:
        raise EtcdError(errors.TOO_MANY_OPERATIONS)
    for each in (*txn.success, *txn.failure):
        if each.HasField("request_txn"):
            allowed_parts = _check_size(each.request_txn, max_operations, allowed_parts, depth + 1)
    return allowed_parts


def _to_txn(request: m.TxnRequest) -> o.Txn:
    return o.Txn(
        [_to_compare(each) for each in request.compare],
        [_to_operation(each) for each in request.success],
        [_to_operation(each) for each in request.failure],
    )


def _to_compare(compare: m.Compare) -> o.Compare:
    field = _COMPARED_FIELDS.get(compare.target)
    number = getattr(compare, field) if field else 0
    return o.Compare(compare.key, compare.target, compare.result, number, compare.value, compare.range_end)


def _to_operation(operation: m.RequestOp) -> o.KeyOperation:
    match operation.WhichOneof("request"):
        case "request_put":
            return to_put(operation.request_put)
        case "request_range":
            return to_range(operation.request_range)
        case "request_delete_range":
            return to_delete(operation.request_delete_range)
        case "request_txn":
            return _to_txn(operation.request_txn)
    raise EtcdError(errors.KEY_NOT_FOUND)


def encode_result(result: o.KeyResult, header: bytes) -> Generator[None, None, list[bytes]]:
    """Return the parts of a response, in steps."""
    parts = [header]
    if isinstance(result, o.PutResult):
        if result.prev_kv:
            yield from _add_pairs(parts, m.PutResponse.PREV_KV_FIELD_NUMBER, [result.prev_kv])
    elif isinstance(result, o.RangeResult):
        yield from _add_pairs(parts, m.RangeResponse.KVS_FIELD_NUMBER, result.kvs)
        parts.append(_encode_range_end(result.more, result.count))
    elif isinstance(result, o.DeleteResult):
        parts.append(number_field(m.DeleteRangeResponse.DELETED_FIELD_NUMBER, result.deleted))
        yield from _add_pairs(parts, m.DeleteRangeResponse.PREV_KVS_FIELD_NUMBER, result.prev_kvs)
    else:
        parts.append(number_field(m.TxnResponse.SUCCEEDED_FIELD_NUMBER, result.succeeded))
        for each in result.responses:
            # In etcd, the header of an inner transaction is empty.
            inner = yield from encode_result(each, _encode_inner_header(0 if isinstance(each, o.TxnResult) else each.revision))
            size = sum(map(len, inner))
            prefix = field_prefix(_RESPONSE_FIELDS[type(each)], size)
            parts += (field_prefix(m.TxnResponse.RESPONSES_FIELD_NUMBER, len(prefix) + size), prefix, *inner)
    return parts


@lru_cache(maxsize=16)
def _encode_inner_header(revision: int) -> bytes:
    """Return the header of a response in a transaction. As in etcd, it has only the revision."""
    return message_field(m.TxnResponse.HEADER_FIELD_NUMBER, number_field(m.ResponseHeader.REVISION_FIELD_NUMBER, revision))


@lru_cache(maxsize=16)
def _encode_range_end(more: bool, count: int) -> bytes:
    return m.RangeResponse(more=more, count=count).SerializeToString()


def _add_pairs(parts: list[bytes], field: int, pairs: list[bytes]) -> Generator[None]:
    for start in range(0, len(pairs), _PAIRS_PER_STEP):
        for pair in pairs[start : start + _PAIRS_PER_STEP]:
            parts += (field_prefix(field, len(pair)), pair)
        yield
