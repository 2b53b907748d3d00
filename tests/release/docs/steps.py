r"""Translation of the examples on a documentation page into a bash script.

A page shows what a person types and sees. Setup, faults and further checks are in the page's *scenario*, a file in `scenarios/`.

| block on the page               | effect                                                                     |
|---------------------------------|----------------------------------------------------------------------------|
| `sh`                            | Runs once, and must succeed.                                               |
| `console`, `$ command`          | The same, if no output follows the command.                                |
| `console`, `$ command` + output | Repeats until it prints that output. The exit status does not matter.      |
| any with `title="path"`         | Writes the file.                                                           |
| others, such as `bash`          | None. A test of its own may run them.                                      |

In shown output, `...` stands for any text, and on a line of its own for any number of lines. IDs, times, versions and numbers
may differ, except for IP addresses, their ports, and single digits without a unit.

A scenario is a bash script with markers. The lines before the first marker run before the page.

    start_cluster
    #: before ## Restore one key        Runs the following lines before that section; `after` runs them at its end.
    #: after $ discovery reload (2)     The same for the second command that begins with these words.
    #: after file /etc/web.hcl          The same for the block with this title.
    #: instead $ apt install            Runs the following lines in place of the command.
    #: background $ discovery watch     Starts a command that does not exit, and waits for its shown output.
"""

import re
import shlex
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass

_HEADING_OR_BLOCK = re.compile(r"(?ms)^(## [^\n]*)$|^( *)```(\w*)([^\n]*)\n(.*?)^\2```$")
_CONSOLE_COMMAND = re.compile(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)")
_MARKER = re.compile(r"(?m)^#: (before|after|instead|background) (.*?)(?: \((\d+)\))?\n")
_VARIABLE_TEXT = {
    r"\.\.\.": ".*",
    r"\s+": r"\h+",
    r"\b\d+\.\d+\.\d+\.\d+(?::\d+)?": None,
    r"\b\d+\.\d+\.\d+(?:\.dev\d+)?": r"\d+\.\d+\.\d+(?:\.dev\d+)?",
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|\b[0-9a-f]{8,}\b": "[0-9a-f-]+",
    r"\b(?:\d[\d.]* ?(?:[nµum]?s|min|[mhd])(?![A-Za-z]))+": r"(?:\d[\d.]* ?(?:[nµum]?s|min|[mhd]))+",
    r"\d+(?:[.,]\d+)+|\d\d+": r"\d+(?:[.,]\d+)*",
    r".": None,
}
"""Pattern for each kind of shown text, in order of precedence. `None` means that the text must be equal."""
_TOKEN = re.compile("|".join(f"({pattern})" for pattern in _VARIABLE_TEXT))


@dataclass
class Step:
    """Heading, file or command of a page."""

    name: str
    """Text by which a marker selects the step."""
    command: str = ""
    output: str = ""
    before: str = ""
    after: str = ""

    def format_script(self) -> str:
        command = self.command
        if self.output:
            command = shlex.join(["expect_output", command, self.output, build_pattern(self.output)])
        return f"{self.before}{command}\n{self.after}"


def build_pattern(output: str) -> str:
    """Return a Perl-compatible regular expression for all output that may be shown as `output`."""
    replacements = list(_VARIABLE_TEXT.values())
    parts = []
    for line in filter(None, map(str.strip, output.splitlines())):
        tokens = (replacements[(token.lastindex or 0) - 1] or re.escape(token[0]) for token in _TOKEN.finditer(line))
        parts.append(r"(?s:.*?)" if line == "..." else rf"\s*{''.join(tokens)}\h*\r?(?:\n|\z)")
    return rf"\A{''.join(parts)}\s*\z"


def list_steps(markdown: str) -> Iterator[Step]:
    for heading, _indent, language, attributes, block in _HEADING_OR_BLOCK.findall(markdown):
        content = textwrap.dedent(block)
        if heading:
            yield Step(heading)
        elif title := re.search(r'title="(.*?)"', attributes):
            yield Step(f"file {title[1]}", shlex.join(["write_file", title[1], content]))
        elif language == "sh":
            yield Step(f"$ {content}", content.rstrip("\n"))
        elif language == "console":
            yield from (Step(f"$ {command}", command, output.strip()) for command, output in _CONSOLE_COMMAND.findall(content))


def read_setup(scenario: str) -> str:
    """Return the lines before the first marker."""
    return _MARKER.split(scenario)[0]


def build_sections(markdown: str, scenario: str = "") -> dict[str, str]:
    """Return the script of each second-level section by its heading. The introduction has an empty heading."""
    steps = [Step("## "), *list_steps(markdown)]
    _, *parts = _MARKER.split(scenario)
    for kind, name, number, lines in zip(*(parts[start::4] for start in range(4)), strict=True):
        matches = [step for step in steps if step.name.startswith(name)][int(number or 1) - 1 :]
        assert matches, f"the page has no step for the marker '#: {kind} {name}'"
        _apply_marker(matches[0], kind, lines)
    sections: list[list[Step]] = []
    for step in steps:
        if step.name.startswith("## "):
            sections.append([])
        sections[-1].append(step)
    return {
        heading.name.removeprefix("## "): heading.before + "".join(step.format_script() for step in others) + heading.after
        for heading, *others in sections
    }


def _apply_marker(step: Step, kind: str, lines: str) -> None:
    match kind:
        case "before":
            step.before += lines
        case "after":
            step.after += lines
        case "instead":
            step.command = lines
        case "background":
            step.before += f"start_in_background {shlex.quote(step.command)}\n{lines}"
            step.command = 'cat "$background_log"'
