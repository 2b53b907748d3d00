"""Files as people save them: every variation gives the same result, or an error with the position."""

import json

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from discovery.syntax.user_files import InvalidFile, decode_json, decode_text

# Other line separators of Unicode are content, and so is a BOM that does not start the file.
CHARACTERS = st.characters(codec="utf-8", exclude_characters="\r\n") | st.sampled_from("\t \0\f\x85\u2028\xa0ö\ufeff")
LINES = st.text(CHARACTERS).map("#".__add__)
ENDS = st.sampled_from(["\n", "\r\n", "\r"])
ENCODINGS = st.sampled_from(["utf-8", "utf-8-sig"])
FILES = st.lists(st.tuples(LINES, ENDS))


@seed(1)
@given(FILES, st.just("") | LINES, ENCODINGS)
def test_text_is_the_same_with_any_line_ends_and_bom(lines, last, encoding):
    saved = "".join(line + end for line, end in lines) + last
    assert decode_text("f", saved.encode(encoding)) == "".join(f"{line}\n" for line, _ in lines) + last


@seed(2)
@given(FILES, LINES, ENCODINGS, st.sampled_from("öé€ß"))
def test_other_encoding_is_reported_with_its_position(lines, start, encoding, character):
    before = "".join(line + end for line, end in lines) + start
    byte = character.encode("cp1252")
    with pytest.raises(InvalidFile) as raised:
        decode_text("f", before.encode(encoding) + byte + b" x\n")
    place = f"f:{len(lines) + 1}:{len(start) + 1}"
    assert str(raised.value) == f"byte 0x{byte.hex()} is not valid UTF-8; save the file as UTF-8 ({place})"


@pytest.mark.parametrize("data", ["a".encode("utf-16"), "\ufeffa".encode("utf-16-be"), "a".encode("utf-32"), b"\xef\xbb"])
def test_other_bom_is_not_read_as_text(data):
    with pytest.raises(InvalidFile, match=r"save the file as UTF-8 \(f:1:1\)"):
        decode_text("f", data)


@seed(3)
@given(st.lists(LINES), ENDS, ENCODINGS | st.sampled_from(["utf-16", "utf-16-le", "utf-16-be", "utf-32"]))
def test_json_is_the_same_in_any_unicode_encoding(value, end, encoding):
    saved = json.dumps(value, indent=1, ensure_ascii=False).replace("\n", end)
    assert decode_json("f", saved.encode(encoding)) == value


@pytest.mark.parametrize(
    ("data", "message"),
    [(b'[\n"\xf6"]', r"as UTF-8 \(f:2:2\)"), (b"[1,]", "^f: .*line 1"), (b"", "^f: "), (b"9" * 5000, "^f: ")],
    ids=["cp1252", "comma", "empty", "long number"],
)
def test_invalid_json_names_the_file(data, message):
    with pytest.raises(InvalidFile, match=message):
        decode_json("f", data)
