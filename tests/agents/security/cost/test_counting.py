"""The counter of work that the tests of cost use."""

from discovery.syntax.hcl import parse

from .counting import count_work


def test_calls_and_memory_grow_with_the_input() -> None:
    parse("")  # The first call builds the parser.
    with count_work(trace_memory=True) as small:
        parse("a = [" + "1," * 10 + "]")
    with count_work(trace_memory=True) as large:
        parse("a = [" + "1," * 1000 + "]")
    assert large.calls > 20 * small.calls
    assert large.peak_bytes > small.peak_bytes
    assert not large.interrupted_at


def test_work_above_the_budget_is_interrupted() -> None:
    with count_work(max_calls=100) as work:
        parse("a = [" + "1," * 1000 + "]")
    assert "syntax/hcl.py" in work.interrupted_at
    assert work.calls < 200
