"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.callers.schema import CALLERS_REPORT, Report
from tests.features.cases import Case

ACCESS_CASES: Final = (Case(CALLERS_REPORT, Report(node="none"), ("node:write:none",)),)
