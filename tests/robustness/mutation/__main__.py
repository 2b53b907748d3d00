"""Mutation testing: plant one small fault at a time, and print those that no test notices. Run it with scripts/dev/mutate.

mutmut generates the mutants. Its own runner starts pytest anew for each, and runs all tests that call the function. This one
collects the tests once, forks for each mutant, and runs only the tests that execute the changed line.
"""

import argparse
import ast
import gc
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import coverage
import libcst as cst
import pytest
from hypothesis import Phase, settings
from mutmut.mutation import file_mutation, mutators

from tests.framework.paths import ROOT, SOURCE
from tests.robustness.mutation.areas import AREAS, SLOW_TESTS, expand

OUTPUT = Path("build/mutate")
KILLED, TIMED_OUT, SURVIVED, NOT_RUN = "killed", "timed out", "survived", "not run by a test"
# A test that runs longer than this, plus a multiple of its usual time, waits for an event that the mutant prevents.
TIMEOUT_SECONDS, TIMEOUT_FACTOR = 1.0, 4


@dataclass(frozen=True)
class Mutant:
    path: Path
    line: int
    source: str
    """The whole module with the fault."""
    name: str
    """File, function and change. It has no line number, so that it remains valid after other changes of the file."""


def drop_statement(node: cst.SimpleStatementLine) -> Iterator[cst.CSTNode]:
    statement = node.body[0]
    is_call = isinstance(statement, cst.Expr) and isinstance(statement.value, cst.Call | cst.Await)
    if is_call or isinstance(statement, cst.Raise | cst.Del):
        yield cst.Pass()


def drop_filter(node: cst.CompIf) -> Iterator[cst.CSTNode]:
    yield node.with_changes(test=cst.Name("True"), whitespace_before=cst.SimpleWhitespace(""))


def drop_operand(node: cst.BooleanOperation) -> Iterator[cst.CSTNode]:
    return iter((node.left, node.right))


def drop_element(node: cst.Tuple) -> Iterator[cst.CSTNode]:
    for element in node.elements:
        yield node.with_deep_changes(element, value=cst.Name("None"))


def drop_keyword_argument(node: cst.Call) -> Iterator[cst.CSTNode]:
    for argument in node.args:
        if argument.keyword:
            yield node.with_changes(args=[other for other in node.args if other is not argument])


def select_operators() -> None:
    """Leave out changes of texts and None as an argument. Add the omissions that are typical of filters, cascades and keys."""
    omitted = ("string.wrap", "string.lower", "string.upper", "argument.removal")
    mutators.mutation_operators[:] = [
        *(operator for operator in mutators.mutation_operators if operator[1] not in omitted),
        (cst.SimpleStatementLine, "statement", drop_statement),
        (cst.CompIf, "filter", drop_filter),
        (cst.BooleanOperation, "operand", drop_operand),
        (cst.Tuple, "element", drop_element),
        (cst.Call, "keyword", drop_keyword_argument),
    ]


def list_mutants(path: Path) -> Iterator[Mutant]:
    source = path.read_text()
    lines = source.splitlines(keepends=True)
    # mutmut leaves out decorated functions, such as all HTTP endpoints.
    undecorated = lines.copy()
    for node in ast.walk(ast.parse(source)):
        for decorator in getattr(node, "decorator_list", ()):
            undecorated[decorator.lineno - 1 : decorator.end_lineno] = ["\n"] * (decorator.end_lineno - decorator.lineno + 1)
    module, mutations, *_ = file_mutation.create_mutations(str(path), "".join(undecorated))
    for mutation in mutations:
        function, span = mutation.contained_by_top_level_function, mutation.source_span
        if not isinstance(function, cst.FunctionDef):
            continue
        changed = mutation.mutated_node
        if isinstance(changed, cst.BaseExpression) and isinstance(mutation.original_node, cst.BaseExpression):
            changed = changed.with_changes(lpar=(), rpar=()) if changed.lpar == mutation.original_node.lpar != () else changed
        text = module.code_for_node(changed).strip()
        before, after = lines[span.start_line - 1][: span.start_column], lines[span.end_line - 1][span.end_column :]
        old, new = "".join(lines[span.start_line - 1 : span.end_line]), before + text + after
        if "log." in old.replace("catalog.", "") or old == new:
            continue
        name = " ".join(f"{path.relative_to(SOURCE)} {function.name.value}: {old} => {new}".split())
        yield Mutant(path, span.start_line, "".join([*lines[: span.start_line - 1], new, *lines[span.end_line :]]), name)


def walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def list_replacements(mutant: Mutant, original: list[CodeType], functions: list[FunctionType]) -> list[tuple[Any, CodeType]]:
    """Return the loaded functions that the mutant changes, each with its new code. It is empty if it cannot be planted."""
    try:
        mutated = list(walk_code(compile(mutant.source, mutant.path, "exec")))
    except SyntaxError:
        return []
    replacements = []
    for function in functions:
        old = function.__code__
        if old.co_firstlineno <= mutant.line <= max(line or 0 for code in walk_code(old) for *_, line in code.co_lines()):
            twins, candidates = (
                [code for code in codes if (code.co_qualname, code.co_firstlineno) == (old.co_qualname, old.co_firstlineno)]
                for codes in (original, mutated)
            )
            new = dict(zip(twins, candidates, strict=False)).get(old, old)
            if (new.co_code, new.co_consts, new.co_names) != (old.co_code, old.co_consts, old.co_names):
                replacements.append((function, new))
    # An existing closure cannot get code with other free variables.
    return replacements if all(code.co_freevars == function.__code__.co_freevars for function, code in replacements) else []


def run_in_child(work: Callable[[], None]) -> int:
    """Return the exit status of a forked process, or the negative number of the signal that ended it."""
    sys.stdout.flush()
    if not (pid := os.fork()):
        try:
            work()
        except BaseException:
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


class Runner:
    """Plugin of pytest that runs the collected tests against each mutant."""

    def __init__(self, area: str, only_survivors: bool) -> None:
        self.area = area
        self.paths = expand(SOURCE, AREAS[area].sources)
        self.report = OUTPUT / f"{area}.txt"
        self.selected = {line.split("\t")[-1] for line in self.report.read_text().splitlines()} if only_survivors else None
        self.coverage_file = str(OUTPUT / f"{area}.coverage")
        self.is_mutated = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo) -> None:
        if call.excinfo:
            if not self.is_mutated:
                print(f"{item.nodeid} fails without a mutant:\n{call.excinfo.getrepr(style='short')}", flush=True)
            os._exit(1)

    def measure(self, items: list[pytest.Item]) -> None:
        """Record the lines of each test, in a context of coverage.py that has the position and the seconds of the test."""
        measurement = coverage.Coverage(self.coverage_file, include=list(map(str, self.paths)), config_file=False)
        measurement.start()
        seconds = []
        for position, item in enumerate(items):
            measurement.switch_context(str(position))
            start = time.monotonic()
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
            seconds.append(time.monotonic() - start)
        measurement.stop()
        measurement.save()
        self.report.with_suffix(".seconds").write_text(
            "".join(f"{duration:.3f} {item.nodeid}\n" for duration, item in zip(seconds, items, strict=True))
        )

    def attack(self, replacements: list[tuple[Any, CodeType]], tests: list[tuple[float, pytest.Item]]) -> None:
        self.is_mutated = True
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
        for function, code in replacements:
            function.__code__ = code
        for seconds, item in tests:
            signal.setitimer(signal.ITIMER_REAL, TIMEOUT_SECONDS + TIMEOUT_FACTOR * seconds)
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)

    def judge(self, path: Path, tests: list[tuple[float, pytest.Item]]) -> Iterator[tuple[str, Mutant]]:
        data = coverage.CoverageData(self.coverage_file)
        data.read()
        positions = data.contexts_by_lineno(str(path))
        original = list(walk_code(compile(path.read_text(), path, "exec")))
        executable = {line for code in original for *_, line in code.co_lines() if line}
        functions = [function for function in self.functions if function.__code__.co_filename == str(path)]
        for mutant in list_mutants(path):
            if self.selected is not None and mutant.name not in self.selected:
                continue
            if not (replacements := list_replacements(mutant, original, functions)):
                continue
            line = max(line for line in executable if line <= mutant.line)
            nearest = sorted((tests[int(position)] for position in positions.get(line, ()) if position), key=lambda test: test[0])
            if nearest:
                status = run_in_child(partial(self.attack, replacements, nearest))
                yield {0: SURVIVED, -signal.SIGALRM: TIMED_OUT}.get(status, KILLED), mutant
            else:
                yield NOT_RUN, mutant

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for path in self.paths:
            __import__(".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__"))
        self.functions = [value for value in gc.get_objects() if type(value) is FunctionType]
        gc.freeze()
        # In a child, so that no cache contains results of the original code.
        if session.testsfailed or run_in_child(partial(self.measure, session.items)):
            pytest.exit("The tests must pass without a mutant.", 1)
        seconds = [float(line.split()[0]) for line in self.report.with_suffix(".seconds").read_text().splitlines()]
        counts: Counter[str] = Counter()
        survivors = []
        for path in self.paths:
            for verdict, mutant in self.judge(path, list(zip(seconds, session.items, strict=True))):
                counts[verdict] += 1
                if verdict in (SURVIVED, NOT_RUN):
                    survivors.append(f"{verdict}\tline {mutant.line}\t{mutant.name}\n")
                    print(survivors[-1], end="")
        self.report.write_text("".join(survivors))
        print(f"{self.area}: {counts.total()} mutants,", ", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
        return True

    @pytest.hookimpl(trylast=True)
    def pytest_sessionstart(self, session: pytest.Session) -> None:
        # After conftest.py has loaded its profile, and before the tests are imported.
        settings.register_profile("mutation", settings.default, max_examples=20, phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutation")

    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        return "", "", ""


def run_area(area: str, only_survivors: bool) -> None:
    options = ["-qq", "-s", "--timeout=0", "--assert=plain", "-p", "no:cacheprovider", f"--basetemp={OUTPUT / area}"]
    options += ["-k", f"not ({' or '.join(SLOW_TESTS)})", *map(str, expand(ROOT, AREAS[area].tests))]
    status = pytest.main(options, [Runner(area, only_survivors)])
    sys.stdout.flush()
    os._exit(status)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/dev/mutate", description="Prints the planted faults that no test notices.")
    parser.add_argument("area", nargs="?", choices=AREAS, help="Part of the source. The default is all of them.")
    parser.add_argument("--survivors", action="store_true", help="Repeat only the survivors of the last run.")
    arguments = parser.parse_args()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    os.environ.setdefault("ACL_RULE_SETS", "100")
    select_operators()
    areas = [arguments.area] if arguments.area else AREAS
    statuses = [run_in_child(partial(run_area, area, arguments.survivors)) for area in areas]
    return int(any(statuses))


if __name__ == "__main__":
    sys.exit(main())
