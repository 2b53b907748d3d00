"""`kv`: the KV store."""

import base64
import json
import sys
from collections.abc import Iterator, Sequence
from itertools import batched
from operator import itemgetter
from typing import Any, Final

from discovery.api_client.client import Client
from discovery.api_client.keys import (
    decode_pairs,
    decode_value,
    fits_in_path,
    key_path,
    list_exact_prefix,
    read_pairs,
)
from discovery.cli.action import Action, Group
from discovery.cli.bulk_keys import KeyChange, parse_entries, write_change, write_changes
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.escaping import escape_controls
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.output import FORMAT, JSON_FORMAT, format_lines, is_json, print_json, print_result, write_bytes
from discovery.cli.terminal import Progress
from discovery.cli.values import read_json_value, read_text_value, read_value, require_arguments
from discovery.syntax import base64_text
from discovery.syntax.go_text import format_fields
lazy from discovery.cli.complete_reads import read_all_pairs

_QUERY_FAILED: Final = "Error querying Consul agent"
_MISSING_KEY: Final = "Error! Missing KEY argument"
_FIELDS: Final = ("CreateIndex", "Flags", "Key", "LockIndex", "ModifyIndex")
_LABEL_GAP: Final = 6
_PAIRS_PER_PRINT: Final = 32


# --- Get ------------------------------------------------------------------------------------------------------------


def _get(args: Arguments) -> None:
    many = args.flag("keys") or args.flag("recurse")
    if many and not args.positional:
        key = ""
    else:
        require_arguments(1, args.positional, _MISSING_KEY)
        key = args.positional[0].removeprefix("/")
    if not key and not many:
        raise CommandError(_MISSING_KEY)
    if args.empty_results is not None:
        args.empty_results.reports_partial = True
    with error_context(_QUERY_FAILED):
        if args.flag("keys") and args.flag("recurse") and args.flag("detailed") and not is_json(args):
            pairs = sorted(_read_pairs(args, key), key=itemgetter("Key"))
            write_bytes(b"\n".join(_format_fields(pair) + b"\n" for pair in pairs))
        elif args.flag("keys"):
            if args.flag("detailed"):
                print("Warning: -detailed has no effect with -keys, except with -recurse in text form.", file=sys.stderr)
            keys = _list_keys(args, key)
            print_result(args, format_lines(keys), keys)
        elif args.flag("recurse"):
            _show_pairs(args, sorted(_read_pairs(args, key), key=itemgetter("Key")))
        elif args.text("snapshot"):
            _show_pair(args, key, [pair for pair in _read_pairs(args, key) if pair["Key"] == key])
        else:
            _show_pair(args, key, decode_pairs(create_client(args).get(key_path(key), accept=(200, 404))))


def _read_pairs(
    args: Arguments, prefix: str, progress: Progress | None = None, *, needs_all: bool = False
) -> Iterator[dict[str, Any]]:
    """Yield the entries below `prefix`, from the file of `-snapshot` or from the cluster.

    With `needs_all`, raise `CommandError` if ACLs hide some of them.
    """
    if args.text("snapshot"):
        # That module loads the whole state package, which would slow down the start of each `kv` command.
        from .snapshot import read_saved_pairs

        yield from read_saved_pairs(args, prefix, progress)
    else:
        client = create_client(args)
        read = read_all_pairs if needs_all else read_pairs
        yield from read(client.with_progress(progress.advance) if progress else client, prefix)


def _list_keys(args: Arguments, prefix: str) -> list[str]:
    separator = "" if args.flag("recurse") else args.text("separator")
    if not args.text("snapshot"):
        response = create_client(args).get(key_path(prefix), {"keys": True, "separator": separator}, accept=(200, 404))
        return list(map(str, decode_pairs(response)))
    names = (pair["Key"].removeprefix(prefix) for pair in _read_pairs(args, prefix))
    return sorted({prefix + ("".join(name.partition(separator)[:2]) if separator else name) for name in names})


def _show_pairs(args: Arguments, pairs: list[dict[str, Any]]) -> None:
    if is_json(args):
        print_json(pairs)
    elif args.flag("detailed"):
        write_bytes(b"\n".join(_format_details(pair, encode=args.flag("base64")) for pair in pairs))
    else:
        for pair in pairs:
            write_bytes(f"{format_lines([pair['Key']])}:".encode() + _format_value(pair, encode=args.flag("base64")) + b"\n")


def _show_pair(args: Arguments, key: str, pairs: list[dict[str, Any]]) -> None:
    if not pairs:
        raise CommandError(f"Error! No key exists at: {key}")
    pair = pairs[0]
    if is_json(args):
        print_json(pair)
    elif args.flag("detailed"):
        write_bytes(_format_details(pair, encode=args.flag("base64")))
    else:
        write_bytes(_format_value(pair, encode=args.flag("base64")) + b"\n")


def _format_value(pair: dict[str, Any], *, encode: bool) -> bytes:
    value = decode_value(pair)
    return base64.b64encode(value) if encode else value


def _format_fields(pair: dict[str, Any]) -> bytes:
    rows = [*((name, format_lines([str(pair[name])])) for name in _FIELDS), ("Session", pair.get("Session") or "-")]
    return format_fields(rows, _LABEL_GAP).encode() + b"\n"


def _format_details(pair: dict[str, Any], *, encode: bool) -> bytes:
    # The value may be any bytes, so it cannot be formatted together with the text fields.
    label = "Value".ljust(max(map(len, _FIELDS)) + _LABEL_GAP).encode()
    return _format_fields(pair) + (label + _format_value(pair, encode=encode)).rstrip(b" ") + b"\n"


# --- Put and delete -------------------------------------------------------------------------------------------------


def _put(args: Arguments) -> None:
    key, data = _parse_key_and_data(args)
    params = _build_cas_params(args)
    if args.flag("acquire") or args.flag("release"):
        if not args.text("session"):
            raise CommandError("Error! Missing -session (required with -acquire and -release)")
        params["acquire" if args.flag("acquire") else "release"] = args.text("session")
    if args.number("flags"):
        params["flags"] = args.number("flags")
    with error_context("Error! Failed writing data"):
        done = create_client(args).put(key_path(key), data, params).json()
    if args.flag("acquire"):
        success = f"Success! Lock acquired on: {key}"
        failure = "Error! Did not acquire lock"
    elif args.flag("release"):
        success = f"Success! Lock released on: {key}"
        failure = "Error! Did not release lock"
    else:
        success = f"Success! Data written to: {key}"
        failure = f"Error! Did not write to {key}: CAS failed"
    if not done:
        raise CommandError(failure)
    print_result(args, success, {"Key": key})


def _parse_key_and_data(args: Arguments) -> tuple[str, bytes]:
    if not args.positional or not args.positional[0]:
        raise CommandError(_MISSING_KEY)
    if len(args.positional) > 2:
        raise CommandError(f"Error! Too many arguments (expected 1 or 2, got {len(args.positional)})")
    key = args.positional[0]
    # As for `kv get` and `kv delete`, `//a` names the stored key `/a`.
    if key.startswith("//"):
        key = key.removeprefix("/")
    else:
        _validate_key(key)
    data = args.positional[1] if len(args.positional) == 2 else ""
    if not args.flag("base64"):
        return key, read_value(data)
    try:
        return key, base64_text.decode(read_text_value(data).strip())
    except base64_text.InvalidBase64 as error:
        raise CommandError(f"Error! Cannot base 64 decode data: {error}") from None


def _validate_key(key: str) -> None:
    if key.startswith("/"):
        raise CommandError(f"Error! Failed writing data: Invalid key. Key must not begin with a '/': {key}")


def _build_cas_params(args: Arguments) -> dict[str, str | bool | int]:
    if not args.flag("cas"):
        return {}
    if not args.number("modify-index"):
        raise CommandError("Must specify -modify-index with -cas!")
    return {"cas": args.number("modify-index")}


def _delete(args: Arguments) -> None:
    positional = args.positional
    if not positional and args.flag("recurse"):
        # Scripts for Consul empty the store in this way. But an unset variable gives no argument either.
        if program_name() != "consul":
            raise CommandError(f'{_MISSING_KEY}. To delete all keys, use the prefix "/".')
        positional = ("/",)
    require_arguments(1, positional, _MISSING_KEY)
    key = positional[0].removeprefix("/")
    if not key and not args.flag("recurse"):
        raise CommandError(_MISSING_KEY)
    if not positional[0]:
        raise CommandError('Error! The prefix is empty. To delete all keys, use the prefix "/".')
    params = _build_cas_params(args)
    if args.flag("recurse") and args.flag("cas"):
        raise CommandError("Cannot specify both -cas and -recurse!")
    client = create_client(args)
    if not fits_in_path(key):
        _require_exact_name(client, key, is_prefix=args.flag("recurse"))
    if args.flag("recurse"):
        with error_context(f"Error! Did not delete prefix {key}"):
            if fits_in_path(key):
                client.delete(key_path(key), params={"recurse": True})
            else:
                client.put("/v1/txn", [{"KV": {"Verb": "delete-tree", "Key": key}}])
        print_result(args, f"Success! Deleted keys with prefix: {key}", {"Prefix": key})
        return
    with error_context(f"Error deleting key {key}"):
        done = write_change(client, KeyChange(key, if_index=int(params["cas"]) if params else None))
    if not done:
        raise CommandError(f"Error! Did not delete key {key}: CAS failed")
    print_result(args, f"Success! Deleted key: {key}", {"Key": key})


def _require_exact_name(client: Client, key: str, *, is_prefix: bool) -> None:
    """Reject the deletion of a missing key such as `a//b`. A reported success would suggest that `a/b` is gone."""
    with error_context(_QUERY_FAILED):
        names = list_exact_prefix(client, key)
    if not (names if is_prefix else key in names):
        noun = "prefix" if is_prefix else "name"
        raise CommandError(
            f'Error! No key has the exact {noun} "{key}". Check it for extra slashes and dots. Nothing was deleted.'
        )


# --- Export and import ----------------------------------------------------------------------------------------------


def _export(args: Arguments) -> None:
    if len(args.positional) > 1:
        raise CommandError(f"Too many arguments (expected 1, got {len(args.positional)})")
    prefix = args.positional[0].removeprefix("/") if args.positional else ""
    with error_context(_QUERY_FAILED), Progress("Exporting keys", "bytes") as progress:
        pairs = _read_pairs(args, prefix, progress, needs_all=True)
        # The last entries are printed later, because no comma follows. A list without its end is invalid, so an error is noticed.
        lines = "["
        for number, batch in enumerate(batched(pairs, _PAIRS_PER_PRINT, strict=False)):
            progress.print(lines + ("," if number else ""))
            entries = [{"key": pair["Key"], "flags": pair["Flags"], "value": pair["Value"] or ""} for pair in batch]
            lines = json.dumps(entries, indent="\t", ensure_ascii=False)[2:-2]
    print("[]" if lines == "[" else f"{lines}\n]")


def _import(args: Arguments) -> None:
    require_arguments(1, args.positional, "Error! Missing DATA argument")
    _validate_key(args.text("prefix"))
    with Progress("Checking keys"):
        changes = [_add_prefix(args.text("prefix"), change) for change in _parse_entries(args.positional[0])]
    if unusual := [change.key for change in changes if not fits_in_path(change.key)]:
        print(
            f'Warning: names such as "{escape_controls(unusual[0])}" are imported unchanged ({len(unusual)} in all). '
            "Most clients cannot address them because of their slashes or dots.",
            file=sys.stderr,
        )
    with Progress("Importing keys", "keys", len(changes)) as progress:
        for batch in write_changes(create_client(args), changes):
            progress.advance(len(batch))
            if not is_json(args):
                progress.print(format_lines(f"Imported: {change.key}" for change in batch))
    if is_json(args):
        print_json([{"Key": change.key} for change in changes])


def _add_prefix(prefix: str, change: KeyChange) -> KeyChange:
    return change._replace(key=f"{prefix.rstrip('/')}/{change.key}") if prefix else change


def _parse_entries(argument: str) -> Sequence[KeyChange]:
    """Return key, flags and value of all entries. Check all of them, so that an invalid import writes nothing."""
    try:
        return parse_entries(read_json_value(argument))
    except ValueError as error:
        raise CommandError(f"Cannot unmarshal data: {error}") from None


_CAS_FLAGS: Final = (
    Flag("cas", FlagType.BOOL, "Change the key only if its ModifyIndex equals -modify-index."),
    Flag("modify-index", FlagType.UINT, "Expected ModifyIndex for -cas.", needs=("cas",)),
)

_SNAPSHOT: Final = Flag(
    "snapshot",
    help="Backup to read instead of the cluster. No agent is needed.",
    metavar="file",
    excludes=("datacenter", "stale"),
    refuses_empty=True,
)

KV: Final = Group(
    "kv",
    "Reads and writes the KV store",
    {
        "get": Action(
            "kv get [options] [KEY_OR_PREFIX]",
            "Shows the value of a key, or all keys under a prefix",
            _get,
            (
                *SERVER_FLAGS,
                FORMAT,
                _SNAPSHOT,
                Flag("base64", FlagType.BOOL, "Encode values in base64.", excludes=("keys",), is_dispensable=True),
                Flag("detailed", FlagType.BOOL, "Show flags, indexes and session."),
                Flag(
                    "keys",
                    FlagType.BOOL,
                    "List the keys under the prefix, without values.",
                ),
                Flag("recurse", FlagType.BOOL, "Show the values of all keys under the prefix."),
                Flag(
                    "separator",
                    help="Separator at which -keys truncates key names. Use an empty string to list full keys.",
                    default="/",
                    needs=("keys",),
                    excludes=("recurse",),
                    is_dispensable=True,
                ),
            ),
            examples=("app/port", "-recurse app/", "-snapshot=backup.snap -keys -recurse"),
        ),
        "put": Action(
            "kv put [options] KEY [DATA]",
            "Sets the value of a key",
            _put,
            (
                *SERVER_FLAGS,
                FORMAT,
                *_CAS_FLAGS,
                Flag("acquire", FlagType.BOOL, "Acquire a lock on the key for -session.", excludes=("release", "cas")),
                Flag("release", FlagType.BOOL, "Release the lock that -session holds on the key.", excludes=("cas",)),
                Flag(
                    "session",
                    help="ID of the session for -acquire and -release.",
                    needs=("acquire", "release"),
                    is_dispensable=True,
                ),
                Flag("base64", FlagType.BOOL, "Treat DATA as base64-encoded."),
                Flag("flags", FlagType.UINT, "Unsigned integer to store with the value."),
            ),
            "DATA is the value itself, @FILE to read from a file, or - for stdin.",
            examples=("app/port 8080", "app/settings @settings.json"),
        ),
        "delete": Action(
            "kv delete [options] KEY_OR_PREFIX",
            "Deletes a key, or all keys under a prefix",
            _delete,
            (*SERVER_FLAGS, FORMAT, *_CAS_FLAGS, Flag("recurse", FlagType.BOOL, "Delete all keys under the prefix.")),
            'To restore a deleted key, use its history ("kv rollback KEY") or a backup ("snapshot restore -key=KEY FILE").',
            examples=("app/port", "-recurse app/"),
        ),
        "export": Action(
            "kv export [options] [PREFIX]",
            "Exports the keys under a prefix as JSON",
            _export,
            (*SERVER_FLAGS, JSON_FORMAT, _SNAPSHOT),
            "The command fails if ACLs hide any of these keys.",
            examples=("app/ > app.json", "-snapshot=backup.snap app/ > app.json"),
        ),
        "import": Action(
            "kv import [options] DATA",
            "Imports the output of kv export",
            _import,
            (*SERVER_FLAGS, FORMAT, Flag("prefix", help="Prefix to add to every key.")),
            "DATA is JSON, @FILE to read from a file, or - for stdin.",
            examples=("@app.json",),
        ),
    },
    examples=("kv put config/port 8080", "kv get config/port", "kv get -recurse config/", "kv delete config/port"),
)
