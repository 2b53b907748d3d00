"""The program with notes. A feature below `src/` is added to `FEATURES` instead."""

import sys

from discovery.cli.main import run_program
from discovery.features import FEATURES
from discovery.model.feature import Schema

from . import FEATURE

raise SystemExit(run_program(lambda: Schema((*FEATURES, FEATURE)), sys.argv[1:]))
