"""`validate DIR`: files as people save them, and mistakes that a pull request must not pass with."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from discovery.cli.init.cluster_files import ignore_secrets
from discovery.features.apply.directory import read_directory
from discovery.features.apply.export import build_files, write_files
from tests.framework.command_line import run_in_process

from .rig import THROUGH_GATEWAYS, write_directory

OWNS = 'kv = ["app/"]\npolicies = ["shop-*"]\nroles = ["*"]\nconfig = ["*"]\nqueries = ["*"]\nexternal = ["*"]'
NODE = {"Node": "db-1", "Address": "192.0.2.1"}
FILES = {
    "kv/app/port": "80",
    "kv.json": json.dumps([{"key": "app/", "flags": 1, "value": ""}], indent=1),
    "policies/shop-web.hcl": 'service "web" {\n  policy = "write"\n}\n',
    "roles/web.hcl": 'Name = "web"\nPolicies = [{ Name = "shop-web" }, { Name = "dns" }]\n',
    "config/web.hcl": 'kind = "service-defaults"\nname = "web"\n',
    "queries/web.json": json.dumps({"Name": "web", "Service": {"Service": "web"}}, indent=1),
    "external/db.json": json.dumps({**NODE, "Service": {"Service": "db"}, "Check": {"Name": "up"}}, indent=1),
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return write_directory(tmp_path / "cluster", OWNS, FILES)


def validate(root: Path):
    return run_in_process("validate", str(root))


def test_valid_directory_needs_no_agent(root: Path) -> None:
    assert validate(root) == (0, "Configuration is valid!\n", "")
    assert run_in_process("validate", "-quiet", str(root)) == (0, "", "")


def test_error_of_several_lines_has_no_escaped_indentation(root: Path) -> None:
    write_directory(root, OWNS, {"config/db.hcl": 'Kind = "service-intentions"\nName = "db"\nSource = []\n'})
    assert 'occurred: * invalid config key "Source"' in validate(root).err


def test_agent_configuration_may_be_named_apply(tmp_path: Path) -> None:
    (tmp_path / "apply.hcl").write_text('service { name = "apply" }')
    assert run_in_process("validate", "-partial", str(tmp_path)).code == 0


def test_bom_crlf_and_leftovers_give_the_same_objects(root: Path) -> None:
    expected = read_directory(root)
    for path in (*root.rglob("*.hcl"), *root.rglob("*.json")):
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    leftovers = ("port~", ".port.swp", "#port#", "port.orig", ".DS_Store", "Thumbs.db", ".git/config")
    for name in ("README.md", "roles/README.md", *(f"{each}/{name}" for each in (".", "kv/app", "roles") for name in leftovers)):
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text("leftover")
    assert read_directory(root) == expected
    assert "kv/app/port~: skipped" in validate(root).err


@pytest.mark.parametrize(
    ("files", "description"),
    [
        ({"shop-a.json": {"Description": "# 1", "Rules": "", "Name": "shop-a"}}, "# 1"),
        ({"shop-a.hcl": "", "shop-a.json": {"Description": "named by its file"}}, "named by its file"),
        ({"shop-a.hcl": '/* name = "a" */ acl = "read" acl = "read"'}, None),
    ],
)
def test_fields_tell_the_body_of_a_policy_from_its_rules(root: Path, files: dict, description: str | None) -> None:
    write_directory(root, OWNS, {f"policies/{name}": content for name, content in files.items()})
    assert validate(root).code == 0
    assert read_directory(root).objects["policies"]["shop-a"].document.get("Description") == description


def test_repeated_blocks_are_the_items_of_a_list(root: Path) -> None:
    write_directory(root, OWNS, {"external/a.hcl": 'Node = "a" Address = "a" Checks { Name = "a" } Checks { Name = "b" }'})
    assert list(read_directory(root).objects["external"]["a"].document["Checks"]) == ["a", "b"]


def test_review_shows_the_warnings_that_writing_an_entry_would_give(root: Path) -> None:
    entry = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocl": "http"}}
    result = validate(write_directory(root, OWNS, {"config/a.json": entry}))
    assert (result.code, "config/a.json: Config.protocl has no effect" in result.err) == (0, True)


def test_protection_that_only_consul_has_is_a_warning(root: Path) -> None:
    result = validate(write_directory(root, OWNS, {"config/a.json": THROUGH_GATEWAYS}))
    assert (result.code, "PeerThroughMeshGateways is not supported" in result.err) == (0, True)


@pytest.mark.parametrize(
    ("name", "is_named"),
    [
        ("db.hcl", True),
        ("intentions/a/db.json", True),
        ("notes/a.txt", False),
        ("team/apply.hcl", False),
        ("package.json", False),
    ],
)
def test_file_in_the_wrong_place_is_named(root: Path, name: str, is_named: bool) -> None:
    result = validate(write_directory(root, OWNS, {name: ""}))
    assert (result.code, f"{name.partition('/')[0]}: skipped" in result.err) == (0, is_named)


def test_git_takes_all_exported_keys_despite_the_ignores_of_a_repository(tmp_path: Path) -> None:
    names = ["app/build/a", "app/ca.pem", "app/error.log"]
    write_files(tmp_path / "cluster", build_files({"kv": [{"Name": name, "Flags": 0, "Value": b""} for name in names]}))
    leftovers = {"cluster/kv/app/a~": "", "cluster/kv/app/.env": "", "cluster/kv/app/a.bak": ""}
    write_directory(tmp_path, "", {".gitignore": "build/\n*.pem\n*.log\n*~\n.env\n*.bak\n", **leftovers})
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    listed = subprocess.check_output(
        ["git", "ls-files", "-o", "--exclude-standard", "app"], cwd=tmp_path / "cluster/kv", text=True
    )
    assert listed.split() == names


@pytest.mark.parametrize("directory", [".", "cluster", "a/b"])
def test_git_takes_a_whole_export_in_the_directory_of_init(tmp_path: Path, directory: str, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(".gitignore").write_text("config/\nbuild/\nservice-*\n")
    ignore_secrets()
    objects = {
        "kv": [{"Name": "app/a", "Flags": 1, "Value": b""}, {"Name": "app/b.key", "Flags": 0, "Value": b""}],
        "policies": [{"Name": "secrets", "Rules": ""}],
        "roles": [{"Name": "k8s-cluster"}],
        "queries": [{"Name": "build/cache"}],
        "config": [{"Kind": "service-defaults", "Name": "web"}],
    }
    files = build_files(objects) | {"apply.hcl": b""}
    write_files(Path(directory), files)
    for secret in ("cluster.json", f"{directory}/secrets.hcl", f"{directory}/tokens.key"):
        Path(secret).write_text("")
    subprocess.run(["git", "init", "-q"], check=True)
    listed = subprocess.check_output(["git", "ls-files", "-o", "--exclude-standard"], text=True).split()
    assert set(listed) == {".gitignore", *(str(Path(directory, name)) for name in (*files, ".gitignore"))}


def test_links_within_the_directory_are_followed(root: Path) -> None:
    (root / "kv/app/copy").symlink_to("port")
    (root.parent / "link").symlink_to(root)
    assert read_directory(root.parent / "link").objects["kv"]["app/copy"].document["Value"] == b"80"


@pytest.mark.parametrize("target", ["../../../secret", "../../..", "..", ".", "link", "missing", "../../.git/config"])
def test_other_links_are_errors(root: Path, target: str) -> None:
    write_directory(root.parent, "", {"secret": "s", "cluster/.git/config": "s"})
    (root / "kv/app/link").symlink_to(target)
    result = validate(root)
    assert (result.code, result.err.startswith("Error: kv/app/link")) == (1, True)


def test_special_files_and_names_are_errors(root: Path) -> None:
    os.mkfifo(root / "kv/app/pipe")
    (root / os.fsdecode(b"kv/app/\xff")).write_text("")
    assert [text in validate(root).err for text in ("special file", "not valid UTF-8")] == [True, True]


@pytest.mark.parametrize(
    ("name", "content", "error"),
    [
        ("apply.hcl", "owns {}", "empty scope"),
        ("apply.hcl", 'owns { kv = [""] }', "empty scope"),
        ("apply.hcl", 'owns { keys = ["app/"] }', 'unknown kind "keys"'),
        ("apply.hcl", 'owns { kv = "app/" }', "Expected `array`"),
        ("apply.hcl", "owns {}".encode("utf-16"), "save the file as UTF-8"),
        ("apply.hcl", f"owns {{ {OWNS.replace('"app/"', '"app/", "web/"')} }}", 'no file is within the scope kv = "web/"'),
        ("kv/apple/a", "", "outside the scope"),
        ("kv/App/a", "", "outside the scope"),
        ("kv.json", [{"key": "app/port", "value": ""}], "kv/app/port also defines"),
        ("kv.json", [{"key": "app/a", "value": "?"}], "not base64"),
        ("kv.json", [{"key": "app/\0", "value": ""}], "NUL"),
        ("polices/shop-a.hcl", "", 'rename it to "policies"'),
        ("policies/shop-a.hcl", 'servce "a" { policy = "read" }', 'unknown resource "servce"'),
        ("policies/shop-a.hcl", 'service "a" { policy = "raed" }', "raed"),
        ("policies/shop-a.json", {"Name": "shop-a"}, "has no rules"),
        ("policies/shop-web.json", '{"Name": "shop-web"', "failed to parse"),
        ("policies/shop-a.txt", "", "unknown extension"),
        ("policies/shop-a copy.hcl", "", "invalid Name"),
        ("policies/SHOP-web.hcl", "", "also defines"),
        ("roles/a.json", {"Name": "a", "Policies": [{"Name": "shop-wbe"}]}, '"shop-wbe" does not exist'),
        ("roles/a.json", {"Name": "a", "Policies": [{"ID": "1"}]}, "needs a Name"),
        ("roles/a.json", {"Name": "a", "Polices": []}, 'unknown field "Polices"'),
        ("roles/a.json", "", "no Name"),
        ("roles/a.json", "<<<<<<< HEAD\n", "failed to parse"),
        ("config/a.json", {"Kind": "service-defaults", "Name": "a", "Protocl": "http"}, "Protocl"),
        ("config/a.json", {"Kind": "service-intentions", "Name": "a", "Sources": [{"Name": "b", "Action": "alow"}]}, "Action"),
        ("config/a.json", {"Kind": "service-splitter", "Name": "web", "Splits": [{"Weight": 100}]}, "protocol"),
        ("config/a.hcl", 'Kind = "service-defaults" Name = "a"\nKind = "service-defaults" Name = "b"', "'Kind' is set twice"),
        ("roles/a.hcl", 'Name = "a"\nName = "b"', "'Name' is set twice"),
        ("external/a.hcl", 'Node = "a" Address = "a" Service { Service = "a" } Service { Service = "b" }', "'Service' is set"),
        ("external/a.hcl", 'Node = "a" Address = "a" check { Name = "a" } check { Name = "b" }', "'check' is set twice"),
        ("external/a.json", {**NODE, "Service": [{"Service": "a"}, {"Service": "b"}]}, "'Service' is set twice"),
        ("queries/a.json", {"Name": "a"}, "Must provide a Service"),
        ("queries/a.json", {"Service": {"Service": "a"}}, "Name is required"),
        ("queries/a.json", {"Name": "a/../b", "Service": {"Service": "a"}}, "invalid name"),
        ("external/a.json", {"Node": "a"}, "Address"),
        ("external/a.json", {**NODE, "Address": "192.0.2.2"}, "describes the same node differently"),
        ("external/a.json", {**NODE, "Service": {"Service": "db", "Port": 1}}, "its own ID"),
        ("external/a.json", {**NODE, "Check": {"Name": "a", "ServiceID": "bd"}}, "Missing service"),
        ("external/a.json", {**NODE, "Check": {"Name": "a", "Definition": {"Intervall": "1s"}}}, "Intervall"),
        ("external/a.json", {**NODE, "Check": {"Name": "serfHealth"}}, "reserved"),
    ],
)
def test_mistake_is_reported_with_its_file(root: Path, name: str, content: object, error: str) -> None:
    result = validate(write_directory(root, OWNS, {name: content}))
    assert (result.code, error in result.err, name.partition("/")[0] in result.err) == (1, True, True), result.err
