"""Interpreter of Go's template language, for address templates.

It has pipelines, variables, `if`, `with`, `range`, comments, trimming and the predefined functions that apply to addresses.
It does not support `define`, `template` and `block`. Values are texts, integers, booleans, lists, and records with fields.

Source: the documentation of Go's package text/template.
"""

import ast
import inspect
import operator
import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, get_origin

from discovery.syntax.go_text import parse_int

type Functions = Mapping[str, Callable[..., object]]
"""Functions by name. Arguments are checked against the type hints `str`, `int` and `list`."""
type _FieldReader = Callable[[object], Mapping[str, object]]

_OPENING: Final = re.compile(r"\s*\{\{-\s|\{\{")
_CLOSING: Final = re.compile(r"\s+-\}\}\s*|\s*\}\}")
_COMMENT: Final = re.compile(r"/\*.*?\*/", re.DOTALL)
_TOKEN: Final = re.compile(r'\s*("(?:[^"\\\n]|\\[abfnrtv\\"xuU0-7])*"|`[^`]*`|:=|[=|,(]|\)(?:\.\w+)*|[+-]?[\w$.]+)')
_CONSTANTS: Final = {"true": True, "false": False, "nil": None}
_MAX_DEPTH: Final = 50


class TemplateError(ValueError):
    """Error in a template. The text states the reason."""


class _Operand(NamedTuple):
    """Operand in a template: a constant, a variable, a function's name, or a pipeline in parentheses.

    `fields` are selected from its value in order, as in `$address.name`.
    """

    value: object = None
    name: str = ""
    fields: Sequence[str] = ()


class _Pipeline(NamedTuple):
    commands: list[list[_Operand]]
    variables: list[str]
    declares: bool


class _Action(NamedTuple):
    keyword: str
    """Keyword of the action, such as `if` or `range`. It is empty for an action that prints or assigns a value."""
    pipeline: _Pipeline
    body: Sequence[str | _Action] = ()
    otherwise: Sequence[str | _Action] = ()


def render(text: str, data: object, functions: Functions, read_fields: _FieldReader, on_blank: Callable[[], object]) -> str:
    """Return the output of a template whose dot is `data`. Raise `TemplateError`.

    `read_fields` returns the fields of a value. `on_blank` is called for each top-level action that prints nothing, unless it is
    an assignment.
    """
    functions = {**functions, **_BUILTINS}
    nodes, end = _Parser(text, functions).parse_list(0, is_in_range=False)
    if end:
        raise TemplateError(f"unexpected {{{{{end[0]}}}}}")
    interpreter = _Interpreter(functions, read_fields)
    scope = ChainMap({".": data, "$": data})
    for node in nodes:
        start = len(interpreter.output)
        interpreter.run([node], scope)
        may_print = isinstance(node, _Action) and (node.keyword or not node.pipeline.variables)
        if may_print and not "".join(interpreter.output[start:]).strip():
            on_blank()
    return "".join(interpreter.output)


# --- Parser ---------------------------------------------------------------------------------------------------------


def _scan(text: str) -> Iterator[str | list[str]]:
    """Yield the texts between actions, and the tokens of each action."""
    position = 0
    while opening := _OPENING.search(text, position):
        yield text[position : opening.start()]
        comment = _COMMENT.match(text, opening.end())
        position = (comment or opening).end()
        tokens = []
        while not (closing := _CLOSING.match(text, position)):
            token = _TOKEN.match(text, position)
            if token is None or comment:
                rest = text[position:].strip()
                raise TemplateError(f"invalid syntax at {rest}" if rest else "unclosed action; expected }}")
            tokens.append(token[1])
            position = token.end()
        position = closing.end()
        if not comment:
            yield tokens
    yield text[position:]


class _Parser:
    def __init__(self, text: str, functions: Functions) -> None:
        self._parts = _scan(text)
        self._functions = functions

    def parse_list(self, depth: int, *, is_in_range: bool) -> tuple[list[str | _Action], list[str]]:
        """Return the nodes up to the next `else` or `end`, and the tokens of that action, which are empty at the end."""
        nodes: list[str | _Action] = []
        for part in self._parts:
            if isinstance(part, str):
                nodes.append(part)
            elif part == ["end"] or part[:1] == ["else"]:
                return nodes, part
            elif part in (["break"], ["continue"]) and is_in_range:
                nodes.append(_Action(part[0], _Pipeline([], [], declares=False)))
            elif part[:1] in (["if"], ["with"], ["range"]):
                nodes.append(self._parse_block(part, depth + 1, is_in_range=is_in_range))
            else:
                nodes.append(_Action("", self._parse_pipeline(part, depth)))
        return nodes, []

    def _parse_block(self, tokens: list[str], depth: int, *, is_in_range: bool) -> _Action:
        keyword = tokens.pop(0)
        pipeline = self._parse_pipeline(tokens, depth)
        body, end = self.parse_list(depth, is_in_range=is_in_range or keyword == "range")
        otherwise: Sequence[str | _Action] = ()
        if end[1:2] in (["if"], ["with"]):
            return _Action(keyword, pipeline, body, [self._parse_block(end[1:], depth + 1, is_in_range=is_in_range)])
        if end == ["else"]:
            otherwise, end = self.parse_list(depth, is_in_range=is_in_range)
        if end != ["end"]:
            raise TemplateError(f"{keyword} is missing its {{{{end}}}}")
        return _Action(keyword, pipeline, body, otherwise)

    def _parse_pipeline(self, tokens: list[str], depth: int, *, is_nested: bool = False) -> _Pipeline:
        """Consume the tokens of a pipeline. In a nested one, the closing parenthesis remains."""
        if depth > _MAX_DEPTH:
            raise TemplateError(f"the template is nested more than {_MAX_DEPTH} levels deep")
        head = re.match(r"\$\w*(?: , \$\w*)? :?=", " ".join(tokens))
        assignment = head[0].split() if head else []
        del tokens[: len(assignment)]
        commands: list[list[_Operand]] = [[]]
        while tokens and not tokens[0].startswith(")"):
            token = tokens.pop(0)
            if token == "|":
                commands.append([])
            else:
                commands[-1].append(self._parse_operand(token, tokens, depth))
        if bool(tokens) != is_nested:
            raise TemplateError("the parentheses do not match")
        if not all(commands):
            raise TemplateError("a template and its parts between | must not be empty")
        return _Pipeline(commands, assignment[::2], ":=" in assignment)

    def _parse_operand(self, token: str, rest: list[str], depth: int) -> _Operand:
        if token == "(":
            return _Operand(self._parse_pipeline(rest, depth + 1, is_nested=True), fields=rest.pop(0).split(".")[1:])
        if token[0] in ".$":
            name, *fields = token.split(".") if token != "." else [""]
            return _Operand(name=name or ".", fields=fields)
        if token in self._functions:
            return _Operand(name=token)
        if token[0].isalpha() and token not in _CONSTANTS:
            raise TemplateError(f"unknown function {token}; expected one of {', '.join(self._functions)}")
        try:
            if token[0] in '"`':
                return _Operand(token[1:-1] if token[0] == "`" else ast.literal_eval(token))
            return _Operand(_CONSTANTS[token] if token in _CONSTANTS else parse_int(token))
        except ValueError, SyntaxError:
            raise TemplateError(f"invalid syntax at {token}") from None


# --- Interpreter ----------------------------------------------------------------------------------------------------

type _Scope = ChainMap[str, object]
"""Variables of a template by name, including the current value, which Go calls the dot."""


class _Interpreter:
    def __init__(self, functions: Functions, read_fields: _FieldReader) -> None:
        self._read_fields = read_fields
        self._functions = functions
        self.output: list[str] = []

    def run(self, nodes: Sequence[str | _Action], scope: _Scope) -> str:
        """Execute `nodes` and append their output. If a `break` or `continue` action ends them early, return that keyword."""
        for node in nodes:
            if isinstance(node, str):
                self.output.append(node)
            elif node.keyword in ("break", "continue"):
                return node.keyword
            elif node.keyword:
                if jump := self._run_block(node, scope.new_child()):
                    return jump
            else:
                value = self._evaluate(node.pipeline, scope)
                self.output.append("" if node.pipeline.variables else _format(value))
        return ""

    def _run_block(self, node: _Action, scope: _Scope) -> str:
        value = self._evaluate(node.pipeline, scope)
        if not value:
            return self.run(node.otherwise, scope)
        if node.keyword != "range":
            return self.run(node.body, scope.new_child({".": value} if node.keyword == "with" else {}))
        if not isinstance(value, list):
            raise TemplateError(f"range expects a list, got {_describe(value)}")
        for index, item in enumerate(value):
            variables = dict(zip(reversed(node.pipeline.variables), (item, index), strict=False))
            if self.run(node.body, scope.new_child({".": item, **variables})) == "break":
                break
        return ""

    def _evaluate(self, pipeline: _Pipeline, scope: _Scope) -> object:
        piped: list[object] = []
        for first, *arguments in pipeline.commands:
            if first.name in self._functions:
                piped = [self._call(first.name, arguments, piped, scope)]
            elif arguments or piped:
                raise TemplateError(f"{first.name or first.value} is not a function, but has arguments")
            else:
                piped = [self._resolve(first, scope)]
        for name in pipeline.variables:
            (scope.maps[0] if pipeline.declares else _find_variables(scope, name))[name] = piped[0]
        return piped[0]

    def _resolve(self, operand: _Operand, scope: _Scope) -> object:
        if operand.name in self._functions:
            return self._call(operand.name, [], [], scope)
        value = _find_variables(scope, operand.name)[operand.name] if operand.name else operand.value
        if isinstance(value, _Pipeline):
            value = self._evaluate(value, scope)
        for field in operand.fields:
            if field not in (fields := self._read_fields(value)):
                raise TemplateError(f"{_describe(value)} has no field {field}")
            value = fields[field]
        return value

    def _call(self, name: str, operands: list[_Operand], piped: list[object], scope: _Scope) -> object:
        values = []
        for operand in operands:
            values.append(self._resolve(operand, scope))
            if name in ("and", "or") and bool(values[-1]) == (name == "or"):
                return values[-1]
        function = self._functions[name]
        values = [*values, *piped]
        signature = inspect.signature(function)
        try:
            bound = signature.bind(*values)
        except TypeError:
            raise TemplateError(f"{name} takes the arguments ({', '.join(signature.parameters)}), got {len(values)}") from None
        for parameter in signature.parameters.values():
            value = bound.arguments.get(parameter.name)
            kind = get_origin(parameter.annotation) or parameter.annotation
            if kind in (str, int, list) and type(value) is not kind:
                raise TemplateError(f"{name} expects {parameter.name} as {_describe(kind())}, got {_describe(value)}")
        try:
            return function(*values)
        except (TypeError, LookupError) as error:
            raise TemplateError(f"error calling {name}: {error}") from None


def _find_variables(scope: _Scope, name: str) -> Any:
    for variables in scope.maps:
        if name in variables:
            return variables
    raise TemplateError(f"undefined variable {name}")


def _describe(value: object) -> str:
    names = {str: "text", int: "a number", bool: "a boolean", list: "a list", type(None): "nil"}
    return names.get(type(value), "an interface")


# --- Predefined functions -------------------------------------------------------------------------------------------


def _format(value: object) -> str:
    if not isinstance(value, str | int):
        raise TemplateError(f'the result is {_describe(value)}, not an address; append | attr "address"')
    return str(value).lower() if isinstance(value, bool) else str(value)


def _print(*values: object) -> str:
    """Join values as Go's `print` does: with a space between two neighbours only if neither is a string."""
    gaps = [index and not any(isinstance(one, str) for one in values[index - 1 : index + 1]) for index in range(len(values))]
    return "".join(" " * gap + _format(value) for gap, value in zip(gaps, values, strict=True))


def _printf(layout: str, *values: object) -> str:
    try:
        return layout.replace("%v", "%s") % tuple(value if type(value) is int else _format(value) for value in values)
    except ValueError as error:
        raise TemplateError(f"error calling printf: {error}") from None


def _compare(compare: Callable[[Any, Any], bool], left: object, right: object) -> bool:
    if type(left) is not type(right) or not isinstance(left, str | int):
        raise TemplateError(f"cannot compare {_describe(left)} with {_describe(right)}")
    return compare(left, right)


def _index(items: Any, position: int) -> object:
    if not 0 <= position < len(items):
        raise TemplateError(f"index {position} is out of range: the list has {len(items)} items")
    return items[position]


def _slice(items: Any, start: Any = 0, end: Any = None) -> object:
    if not 0 <= start <= (len(items) if end is None else end) <= len(items):
        raise TemplateError(f"slice is out of range: the length is {len(items)}")
    return items[start:end]


_BUILTINS: Final[Functions] = {
    # `_call` has returned already if an earlier argument decides.
    "and": lambda first, *others: (first, *others)[-1],
    "or": lambda first, *others: (first, *others)[-1],
    "not": operator.not_,
    "len": len,
    "index": _index,
    "slice": _slice,
    "print": _print,
    "println": lambda *values: " ".join(map(_format, values)) + "\n",
    "printf": _printf,
    "eq": lambda left, right, *others: any(_compare(operator.eq, left, other) for other in (right, *others)),
    **{name: partial(_compare, getattr(operator, name)) for name in ("ne", "lt", "le", "gt", "ge")},
}
