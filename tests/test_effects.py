"""Each configuration key that claims an effect has a test that observes it (`tests/effects.py`)."""

from tests.effects import find_marked_tests, list_applied_keys


def test_each_key_with_an_effect_has_a_test_of_it() -> None:
    untested = [key for key in list_applied_keys() if key not in find_marked_tests()]
    assert not untested, f"write a test with the mark effect_of, or list the key as one without effect: {' '.join(untested)}"


def test_marks_name_only_keys_with_an_effect() -> None:
    marked_keys = {setting for setting in find_marked_tests() if "/" not in setting}
    assert marked_keys - set(list_applied_keys()) == set()
