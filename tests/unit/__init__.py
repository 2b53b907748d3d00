"""Tests of single packages. The directories mirror `src/discovery`."""
