"""Completion scripts in real shells, and the manual page in `man`."""

import os
import pty
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from discovery.__main__ import load_schema
from discovery.cli.action import Action
from discovery.cli.main import iterate_commands
from tests.framework.command_line import run_in_process

COMPLETIONS = {
    "memb": "members",
    "operator raft list-p": "operator raft list-peers",
    "kv get -stale -recu": "kv get -stale -recurse",
    "agent -node kv -bootstrap-e": "agent -node kv -bootstrap-expect",
    "agent -config-file=exam": "agent -config-file=example.hcl",
    "validate exam": "validate example.hcl",
    "bogus memb": "bogus memb",
}
SHELLS = {
    "bash": ("bash --norc", "source _discovery"),
    "zsh-sourced": ("zsh -f", "autoload compinit; compinit -u -D; source ./_discovery"),
    "zsh-in-fpath": ("zsh -f", "fpath+=($PWD); autoload compinit; compinit -u -D"),
    "fish": ("fish --no-config", "source _discovery"),
}


def generate(consumer: str, *command: str) -> str:
    # Only the real shell or `man` can check the output. `scripts/test` must pass without them, and `.ci/run` installs them all.
    if not shutil.which(consumer):
        pytest.skip(f"{consumer} is not installed")
    result = run_in_process(*command, address="", variables={})
    assert (result.code, result.err) == (0, "")
    return result.out


def type_lines(command: list[str], lines: list[str], directory: Path) -> list[str]:
    """Type lines into a shell on a terminal. Return what each line prints between `<<` and `>>`."""
    keyboard, terminal = pty.openpty()
    environment = {"PATH": f"{directory}:{os.environ['PATH']}", "HOME": str(directory), "TERM": "vt100"}
    shell = subprocess.Popen(
        ["setsid", "--ctty", *command], cwd=directory, env=environment, stdin=terminal, stdout=terminal, stderr=terminal
    )
    os.close(terminal)
    screen = ""
    try:
        for count, line in enumerate(lines, 1):
            os.write(keyboard, f"{line}\n".encode())
            while screen.count(">>") < count:
                screen += os.read(keyboard, 4096).decode(errors="replace")
    finally:
        shell.kill()
        shell.wait()
        os.close(keyboard)
    return re.findall("<<(.*)>>", screen)


@pytest.mark.parametrize(("command", "setup"), SHELLS.values(), ids=SHELLS)
def test_tab_completes_commands_flags_and_files(command: str, setup: str, tmp_path: Path) -> None:
    shell = command.split()[0]
    (tmp_path / "_discovery").write_text(generate(shell, "completion", shell))
    (tmp_path / "example.hcl").touch()
    (tmp_path / "discovery").write_text('#!/bin/sh\necho "<<$*>>"')
    (tmp_path / "discovery").chmod(0o755)
    lines = [f"{setup}; discovery ready", *(f"discovery {typed}\t" for typed in COMPLETIONS)]
    assert type_lines(command.split(), lines, tmp_path) == ["ready", *COMPLETIONS.values()]


def test_manual_page_shows_every_command_and_flag() -> None:
    command = ["env", "LC_ALL=C.UTF-8", "MANWIDTH=120", "man", "--warnings", "--local-file", "-"]
    done = subprocess.run(command, input=generate("man", "man"), capture_output=True, text=True, check=True)
    assert done.stderr == ""
    page = " ".join(done.stdout.split())
    for _, definition in iterate_commands(load_schema):
        if isinstance(definition, Action):
            for text in (definition.usage, *(flag.help for flag in definition.flags)):
                assert " ".join(text.split()) in page
