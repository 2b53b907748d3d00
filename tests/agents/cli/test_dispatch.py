"""Tests of command selection, help pages and general exit codes."""

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from discovery import __version__
from discovery.__main__ import load_schema, main
from discovery.cli.action import Action, Group
from discovery.cli.main import PROGRAM as COMMAND_TREE
from discovery.cli.main import iterate_commands
from tests.framework.command_line import PROGRAM, TIMEOUT_SECONDS, FakeAgent, environment, run, start

COMMANDS = {words: definition for words, definition in iterate_commands(load_schema) if words}
COMMAND_PATHS = list(COMMANDS)


def call(path: tuple[str, ...], flag: str) -> int | str | None:
    """Call a command in this process and return the exit code."""
    try:
        return main([*path, flag])
    except SystemExit as error:
        return error.code


@pytest.mark.parametrize("arguments", [(), ("bogus",), ("help",), ("bogus", "-h"), ("--bogus",)])
def test_unknown_command_prints_usage_and_exits_with_127(arguments: tuple[str, ...]) -> None:
    result = run(*arguments)
    assert (result.code, result.out) == (127, "")
    usage = result.err.removeprefix('Unknown command "bogus".\n\n')
    assert usage.startswith("Usage: discovery [--version] [--help] <command> [<args>]\n\nAvailable commands are:\n")
    output = [line.split()[0] for line in result.err.splitlines() if line.startswith("    ")]
    assert sorted(output) == sorted({path[0] for path in COMMAND_PATHS})


@pytest.mark.parametrize(("path", "typed", "meant"), [((), "memebrs", "members"), (("kv",), "delte", "delete")])
def test_unknown_command_gets_a_suggestion(
    path: tuple[str, ...], typed: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert call(path, typed)
    assert capsys.readouterr().err.startswith(f'Unknown command "{typed}". Did you mean "{meant}"?\n')


def test_list_of_commands_does_not_push_a_suggestion_off_the_screen(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["stauts"]) == 127
    assert len(capsys.readouterr().err.splitlines()) == 3


@pytest.mark.parametrize(("words", "usage"), [("status", "status"), ("kv put", "kv put"), ("lock a false", "lock")])
def test_help_before_a_command_shows_its_page(words: str, usage: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert call(("help", *words.split()), "x") == 0
    assert capsys.readouterr().out.startswith(f"Usage: discovery {usage} [options]")


@pytest.mark.parametrize("flag", ["-h", "-help", "--help"])
def test_help_is_printed_to_stdout(flag: str) -> None:
    result = run(flag)
    assert (result.code, result.err) == (0, "")
    assert "Available commands are:" in result.out


@pytest.mark.parametrize("path", COMMAND_PATHS, ids=" ".join)
def test_every_command_has_a_help_page(path: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    code = call(path, "-h")
    output = capsys.readouterr()
    assert (code, output.err) == (0, "")
    assert output.out.startswith("Usage: ")
    assert " ".join(path) in output.out.splitlines()[0]


def test_help_groups_commands_by_task(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    added = {"without-task": COMMANDS["version",]}
    monkeypatch.setattr("discovery.cli.main.PROGRAM", COMMAND_TREE._replace(commands={**added, **COMMAND_TREE.commands}))
    assert call((), "-h") == 0
    sections = re.findall(r"^  (\w.*):\n((?:    .*\n)+)", capsys.readouterr().out, re.MULTILINE)
    tasks = [(task, [line.split()[0] for line in lines.splitlines()]) for task, lines in sections]
    assert (tasks[0][0], tasks[0][1][:2]) == ("Find out what is wrong", ["status", "doctor"])
    assert tasks[-1][0] == "Other"
    assert "without-task" in tasks[-1][1]


def test_help_shows_example_and_own_options_before_connection_options(capsys: pytest.CaptureFixture[str]) -> None:
    call(("kv", "put"), "-h")
    assert re.search(r"(?s)\$ discovery kv put app/port 8080\n.*\n  -cas\n.*\n  -http-addr=", capsys.readouterr().out)


def test_every_command_has_examples_that_parse(capsys: pytest.CaptureFixture[str]) -> None:
    for path, definition in COMMANDS.items():
        examples = definition.examples if isinstance(definition, Group) else definition.example_lines
        assert examples or isinstance(definition, Group), path
        for example in examples:
            words = tuple(shlex.split(re.split(" [|>] ", example)[0]))
            assert words[: len(path)] == path, example
            name, action = next((name, each) for name, each in reversed(COMMANDS.items()) if words[: len(name)] == name)
            assert isinstance(action, Action), example
            # A usage line has the optional parts in brackets.
            assert words != name or re.sub(r" \[.*?\]", "", action.usage) == " ".join(name), f"{example} lacks an argument"
            assert action._replace(run=lambda _args: 0)(words[len(name) :]) == 0, (example, capsys.readouterr().err)


@pytest.mark.parametrize("path", COMMAND_PATHS, ids=" ".join)
def test_every_command_refuses_unknown_flags(path: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    code = call(path, "-bogus")
    output = capsys.readouterr()
    # etcd has an exit code of its own for this.
    assert (code, output.out) == (2 if path == ("etcd",) else 1, "")
    if isinstance(COMMANDS[path[:1]], Action):
        assert output.err.startswith("flag provided but not defined: -bogus\nUsage:\n")


@pytest.mark.parametrize("arguments", [("kv",), ("kv", "bogus"), ("kv", "-version"), ("kv", "-bogus", "get", "a")])
def test_group_without_command_prints_usage_and_exits_with_1(arguments: tuple[str, ...]) -> None:
    result = run(*arguments)
    assert (result.code, result.out) == (1, "")
    assert result.err.removeprefix('Unknown command "bogus".\n\n').startswith(
        "Usage: discovery kv <subcommand> [options] [args]\n"
    )
    assert result.err.rstrip().splitlines()[-8:] == [
        "Subcommands:",
        "    delete      Deletes a key, or all keys under a prefix",
        "    export      Exports the keys under a prefix as JSON",
        "    get         Shows the value of a key, or all keys under a prefix",
        "    history     Shows a key's previous values",
        "    import      Imports the output of kv export",
        "    put         Sets the value of a key",
        "    rollback    Rolls a key back to a previous value",
    ]


@pytest.mark.parametrize("arguments", [("version",), ("-v",), ("-version",), ("--version",), ("-v", "kv")])
def test_version_prints_all_versions(arguments: tuple[str, ...]) -> None:
    result = run(*arguments)
    assert (result.code, result.err) == (0, "")
    assert result.out.splitlines() == [
        f"Discovery v{__version__}",
        "Compatible with Consul v1.16.4",
        "Protocol 2 spoken by default, understands 2 to 3 "
        "(agent will automatically use protocol >2 when speaking to compatible agents)",
        "",
    ]


def test_version_prints_consuls_json_fields() -> None:
    assert run("version", "-format=json").out == (
        f'{{\n   "Version": "1.16.4",\n   "Revision": "{__version__}",\n   "Prerelease": "",\n'
        '   "RPC": {\n      "Default": 2,\n      "Min": 2,\n      "Max": 3\n   }\n}\n'
    )
    assert run("version", "-format=xx") == (1, "", "Unknown format: xx\n")


def test_version_does_not_import_aiohttp() -> None:
    """Check that commands do not wait for the slow imports of the agent."""
    script = "import sys; from discovery.__main__ import main; main(['version']); print('aiohttp' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=True)
    assert done.stdout.endswith("False\n")


def test_core_command_imports_no_feature(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/kv/a", [{"Key": "a", "Flags": 0, "Value": "eA=="}])
    script = "import sys; from discovery.__main__ import main; main(['kv', 'get', 'a']); print(*sys.modules)"
    value, *modules = subprocess.check_output(
        [sys.executable, "-c", script], text=True, env=environment(fake_agent.address)
    ).split()
    assert value == "x"
    assert {"discovery.features", "discovery.model.feature", "msgspec"}.isdisjoint(modules)


def test_program_called_consul_uses_this_name(tmp_path: Path) -> None:
    installed = Path(sys.executable).parent / "discovery"
    assert installed.exists(), "the program is not installed beside this interpreter, run scripts/setup"
    link = tmp_path / "consul"
    link.symlink_to(installed)

    def run_link(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [link, *arguments], capture_output=True, text=True, timeout=TIMEOUT_SECONDS, env=environment(), check=False
        )

    assert run_link("version").stdout.startswith("Consul v1.16.4\n")
    assert run_link("kv", "get", "-h").stdout.startswith("Usage: consul kv get [options] [KEY_OR_PREFIX]\n")
    assert run_link("kv").stderr.startswith("Usage: consul kv <subcommand>")
    unknown = run_link("bogus")
    assert (unknown.returncode, unknown.stderr.split("\n")[2]) == (127, "Usage: consul [--version] [--help] <command> [<args>]")


def test_closed_output_pipe_ends_the_command_silently(fake_agent: FakeAgent) -> None:
    # The output exceeds the capacity of a pipe, so the command is still writing when the pipe is closed.
    pairs = [{"Key": f"k{number}", "Flags": 0, "Value": "eHh4" * 250} for number in range(1000)]
    fake_agent.set_response("GET /v1/kv/?recurse=", pairs)
    process = start("kv", "get", "-recurse", address=fake_agent.address)
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline().startswith("k0:xxx")
    process.stdout.close()
    assert process.stderr.read() == ""
    assert process.wait(TIMEOUT_SECONDS) == 128 + signal.SIGPIPE


def test_interrupt_ends_a_command_silently(fake_agent: FakeAgent) -> None:
    process = start("kv", "import", "-", address=fake_agent.address)
    assert process.stdin is not None
    # This exceeds the capacity of a pipe, so it returns only when the command has started and reads its input.
    process.stdin.write(" " * (4 << 20))
    process.stdin.flush()
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=TIMEOUT_SECONDS)
    assert (process.returncode, out, err) == (128 + signal.SIGINT, "", "")


def test_output_is_utf8_in_every_locale(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/kv/schl%C3%BCssel", [{"Key": "schlüssel", "Flags": 0, "Value": "w7Y="}])
    command = [*PROGRAM, "kv", "get", "schlüssel"]
    variables = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    env = environment(fake_agent.address, variables)
    done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS, env=env, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "ö\n".encode(), b"")
