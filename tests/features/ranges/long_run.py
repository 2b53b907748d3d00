"""The long run of the tests of ranges: `RANGES_LONG_RUN=1 scripts/test tests/features/ranges`."""

import os

import pytest

IS_LONG_RUN = bool(os.environ.get("RANGES_LONG_RUN"))
only_in_long_run = pytest.mark.skipif(not IS_LONG_RUN, reason="part of the long run, set RANGES_LONG_RUN")
