"""Tests of the flag parser and of help pages."""

import pytest

from discovery.cli import flags as f
from discovery.cli.flags import Arguments, CommandHelp, Flag, FlagType
from discovery.syntax.duration import Duration

COMMAND = CommandHelp("kv get [options] KEY", "Shows a value.\n\n    $ discovery kv get a")
FLAGS = (
    Flag("stale", FlagType.BOOL, "Ask any server.", group=f.HTTP_OPTIONS),
    Flag("separator", FlagType.TEXT, "What stands between the parts of a `key`.", default="/"),
    Flag("n", FlagType.INT, "How many.", default=1, metavar="number"),
    Flag("flags", FlagType.UINT),
    Flag("wait", FlagType.DURATION, default=Duration.parse("5s")),
    Flag("tag", FlagType.LIST),
    Flag("meta", FlagType.PAIRS),
)


def parse(*arguments: str) -> Arguments:
    return f.parse(COMMAND, FLAGS, arguments)


def read_error(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Return the first line of the error."""
    with pytest.raises(SystemExit) as caught:
        parse(*arguments)
    out, err = capsys.readouterr()
    assert (caught.value.code, out) == (1, "")
    first, _, rest = err.partition("\n")
    assert rest.startswith("Usage:\n  -flags uint\n")
    return first


def test_flags_have_defaults() -> None:
    parsed = parse()
    assert (parsed.flag("stale"), parsed.text("separator"), parsed.number("n"), parsed.number("flags")) == (False, "/", 1, 0)
    assert (parsed.duration("wait"), parsed.texts("tag"), parsed.pairs("meta")) == (Duration.parse("5s"), (), {})
    assert (parsed.positional, parsed.explicit, parsed.raw_flags) == ((), frozenset(), ())


@pytest.mark.parametrize("dashes", ["-", "--"])
@pytest.mark.parametrize("equals", [True, False])
def test_flag_values_are_parsed(dashes: str, equals: bool) -> None:
    texts = {"separator": "x", "n": "0x10", "flags": "7", "wait": "1m", "tag": "a", "meta": "k=v=w"}
    arguments = []
    for name, text in texts.items():
        arguments += [f"{dashes}{name}={text}"] if equals else [f"{dashes}{name}", text]
    parsed = parse(*arguments, "rest")
    assert (parsed.text("separator"), parsed.number("n"), parsed.number("flags")) == ("x", 16, 7)
    assert (parsed.duration("wait"), parsed.texts("tag"), parsed.pairs("meta")) == (Duration.parse("1m"), ("a",), {"k": "v=w"})
    assert parsed.positional == ("rest",)
    assert parsed.explicit == texts.keys()
    assert parsed.raw_flags == tuple(texts.items())


@pytest.mark.parametrize(
    ("argument", "value"),
    [
        ("-stale", True),
        ("-stale=true", True),
        ("-stale=1", True),
        ("-stale=T", True),
        ("-stale=false", False),
        ("-stale=0", False),
    ],
)
def test_boolean_flags_accept_a_value_after_equals(argument: str, value: bool) -> None:
    assert parse(argument).flag("stale") is value


def test_boolean_flag_takes_no_value_after_a_space() -> None:
    parsed = parse("-stale", "false")
    assert (parsed.flag("stale"), parsed.positional) == (True, ("false",))


def test_repeated_flags_collect_values() -> None:
    parsed = parse("-n=2", "-n=2", "-tag=a", "-tag", "b", "-meta=a=1", "-meta=b=2", "-meta=a=1", "-stale=false")
    assert (parsed.number("n"), parsed.texts("tag"), parsed.flag("stale")) == (2, ("a", "b"), False)
    assert parsed.pairs("meta") == {"a": "1", "b": "2"}


def test_repeated_parsing_shares_no_state() -> None:
    parse("-tag=a", "-meta=a=1")
    assert (parse().texts("tag"), parse().pairs("meta")) == ((), {})


@pytest.mark.parametrize(
    ("arguments", "rest"),
    [
        (("-n=2", "a", "-3"), ("a", "-3")),
        (("-n=2", "--", "-n=3"), ("-n=3",)),
        (("-n=2", "-", "b"), ("-", "b")),
        (("", "b"), ("", "b")),
    ],
)
def test_flags_end_at_the_first_argument(arguments: tuple[str, ...], rest: tuple[str, ...]) -> None:
    assert parse(*arguments).positional == rest


def test_flag_values_may_start_with_a_dash() -> None:
    parsed = parse("-separator", "-n", "-tag=", "-tag", "--")
    assert (parsed.text("separator"), parsed.texts("tag")) == ("-n", ("", "--"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("-bogus",), "flag provided but not defined: -bogus"),
        (("--bogus=1",), "flag provided but not defined: -bogus"),
        (("-n",), "flag needs an argument: -n"),
        (("-=1",), "bad flag syntax: -=1"),
        (("---n",), "bad flag syntax: ---n"),
    ],
)
def test_invalid_flags_are_refused(capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], message: str) -> None:
    assert read_error(capsys, *arguments) == message


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("stale", "maybe", "true or false"),
        ("n", "many", "a whole number"),
        ("n", "1.5", "a whole number"),
        ("n", "9223372036854775808", "a whole number from -9223372036854775808 to 9223372036854775807"),
        ("flags", "-1", "a whole number from 0 to 18446744073709551615"),
        ("flags", "18446744073709551616", "a whole number from 0 to 18446744073709551615"),
        ("wait", "soon", "a duration such as 30s, 15m, 12h or 90d"),
        ("meta", "k", "key=value"),
    ],
)
def test_invalid_value_is_explained_in_one_line(capsys: pytest.CaptureFixture[str], name: str, value: str, expected: str) -> None:
    with pytest.raises(SystemExit) as caught:
        parse(f"-{name}={value}")
    assert caught.value.code == 1
    assert capsys.readouterr().err == f'invalid value "{value}" for flag -{name}: expected {expected}\n'


def test_duration_may_have_days() -> None:
    assert parse("-wait=1d12h").duration("wait").seconds == 36 * 3600


def test_flag_errors_include_the_list_of_flags(capsys: pytest.CaptureFixture[str]) -> None:
    refusal_text = f.format_flag_list(FLAGS)
    assert refusal_text == (
        "Usage:\n"
        "  -flags uint\n    \t\n"
        "  -meta key=value\n    \t\n"
        "  -n number\n    \tHow many. (default 1)\n"
        '  -separator string\n    \tWhat stands between the parts of a key. (default "/")\n'
        "  -stale\n    \tAsk any server.\n"
        "  -tag value\n    \t\n"
        "  -wait duration\n    \t (default 5s)"
    )
    with pytest.raises(SystemExit):
        f.exit_with_usage("no", FLAGS)
    assert capsys.readouterr().err == f"no\n{refusal_text}\n"


@pytest.mark.parametrize("arguments", [("-h",), ("-help",), ("--help",), ("-n=2", "a", "-h"), ("-bogus", "--help")])
def test_help_page_lists_flags_by_group(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...]
) -> None:
    monkeypatch.setattr("sys.argv", ["/usr/bin/discovery"])
    with pytest.raises(SystemExit) as caught:
        parse(*arguments)
    out, err = capsys.readouterr()
    assert (caught.value.code, err) == (0, "")
    assert out == (
        "Usage: discovery kv get [options] KEY\n\n"
        "  Shows a value.\n\n      $ discovery kv get a\n\n"
        "Command Options\n\n  -flags=<uint>\n\n  -meta=<key=value>\n\n  -n=<number>\n     How many. (default 1)\n\n"
        '  -separator=<string>\n     What stands between the parts of a `key`. (default "/")\n\n'
        "  -tag=<value>\n\n  -wait=<duration>\n     (default 5s)\n\n"
        "HTTP API Options\n\n  -stale\n     Ask any server.\n"
    )


def test_help_flag_after_two_dashes_is_an_argument() -> None:
    assert parse("--", "-h").positional == ("-h",)


def test_long_help_texts_are_wrapped() -> None:
    page = f.format_help(COMMAND, [Flag("x", help="word " * 40)])
    assert all(len(line) <= 72 for line in page.splitlines())
    assert page.count("word") == 40


@pytest.mark.parametrize(
    ("called", "name"), [("/usr/bin/consul", "consul"), ("discovery", "discovery"), ("/x/discovery/__main__.py", "discovery")]
)
def test_program_name_follows_the_called_name(monkeypatch: pytest.MonkeyPatch, called: str, name: str) -> None:
    monkeypatch.setattr("sys.argv", [called])
    assert f.program_name() == name
