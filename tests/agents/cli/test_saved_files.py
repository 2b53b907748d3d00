"""Commands send the same requests for a file however it was saved, or they name the problem and send nothing."""

import json

import pytest

from tests.framework.command_line import FakeAgent

POLICY = 'key_prefix "shop/" { policy = "write" }\n# pay\nkey_prefix "shop/löhne/" { policy = "deny" }\n'
TEXT_FILES = {
    "acl policy create -name=p -rules=@f.hcl": POLICY,
    "acl translate-rules @f.hcl": POLICY,
    "acl token create -templated-policy-file=f.hcl": '# ö\ntemplated_policy "builtin/service" { name = "web" }\n',
    "config write f.hcl": 'Kind = "service-defaults"\nName = "web"\n# ö\nProtocol = "http"\n',
    "services register f.hcl": '# ö\nservice {\nname = "web"\n}\n',
    "kv get -token-file=f.hcl a": "secret\n",
    "kv put -base64 a @f.hcl": "aGk=\n",
    "acl bootstrap f.hcl": "secret\n",
    "login -method=m -token-sink-file=out -bearer-token-file=f.hcl": "secret\n",
}
JSON_FILES = {
    "kv import @f.hcl": '[{"key": "ö",\n"value": "aGk="}]\n',
    "intention create -file f.hcl": '{"SourceName": "ö",\n"DestinationName": "b", "Action": "deny"}\n',
    "connect ca set-config -config-file=f.hcl": '{"Provider":\n"ö"}\n',
    "acl auth-method create -name=m -type=jwt -config=@f.hcl": '{"BoundIssuer":\n"ö"}\n',
}
FILES = TEXT_FILES | JSON_FILES


@pytest.fixture
def send(fake_agent: FakeAgent, tmp_path):
    def send(command, data, name="f.hcl"):
        (tmp_path / name).write_bytes(data)
        fake_agent.requests.clear()
        result = fake_agent.run(*command.split(), directory=tmp_path)
        return result, [(request.line, request.body, request.headers.get("X-Consul-Token")) for request in fake_agent.requests]

    return send


@pytest.mark.parametrize("command", FILES)
def test_line_ends_and_bom_change_no_request(send, command):
    _, expected = send(command, FILES[command].encode())
    assert expected
    for end, encoding in [("\r", "utf-8"), ("\r\n", "utf-8-sig"), *[("\r\n", "utf-16")] * (command in JSON_FILES)]:
        assert send(command, FILES[command].replace("\n", end).encode(encoding))[1] == expected


@pytest.mark.parametrize("command", FILES)
def test_undecodable_file_is_named_with_advice(send, command):
    for encoding in ["cp1252", *["utf-16"] * (command in TEXT_FILES)]:
        result, requests = send(command, f"{FILES[command]}ö".encode(encoding))
        assert (result.code, requests) == (1, [])
        assert "save the file as UTF-8 (f.hcl:" in result.err


def test_kv_put_keeps_the_bytes_of_a_file(send):
    data = b"\xef\xbb\xbfa\r\n\xf6\r"
    assert [body for _, body, _ in send("kv put a @f.hcl", data)[1]] == [data]


def test_service_file_may_have_upper_case_extension_and_trailing_spaces(send):
    text = 'service {\nname = "web"\nmeta { a = <<EOT\nb\nEOT\n}\n}\n'
    _, expected = send("services register f.hcl", text.encode())
    assert expected
    assert send("services register F.HCL", text.replace("EOT\n", "EOT \n").encode(), "F.HCL")[1] == expected


def test_empty_template_file_creates_no_token(send):
    result, requests = send("acl token create -templated-policy-file=f.hcl", b"\n")
    assert ("f.hcl is empty" in result.err, requests) == (True, [])


@pytest.mark.parametrize(
    "entry",
    [
        {"key": "a", "Value": "aGk="},
        {"KEY": "a", "flags": None, "VALUE": "aGk=\n"},
        {"LockIndex": 0, "Key": "a", "Flags": 0, "Value": "aGk=", "Session": "s", "CreateIndex": 5, "ModifyIndex": 6},
        {"key": "a", "value": "aGk=", "namespace": "default", "comment": "x"},
    ],
)
def test_kv_import_reads_the_fields_that_consul_reads(send, entry):
    _, expected = send("kv import @f.hcl", b'[{"key": "a", "flags": 0, "value": "aGk="}]')
    assert expected
    assert send("kv import @f.hcl", json.dumps([entry]).encode())[1] == expected


@pytest.mark.parametrize("fields", [{"val": "aGk="}, {"value ": "aGk="}, {"flag": 1, "value": ""}, {"namespace": "team"}])
def test_kv_import_names_a_field_that_would_be_lost(send, fields):
    result, requests = send("kv import @f.hcl", json.dumps([{"key": "a"}, {"key": "b", **fields}]).encode())
    assert (result.code, requests) == (1, [])
    assert result.err.startswith("Cannot unmarshal data: entry 1")
    assert f'"{next(iter(fields))}"' in result.err


def test_kv_import_says_that_a_file_needs_an_at_sign(send):
    result, requests = send("kv import f.hcl", b"[]")
    assert ("write @f.hcl" in result.err, requests) == (True, [])
