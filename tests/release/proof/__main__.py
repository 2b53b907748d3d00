"""Entry point of `scripts/prove`."""

import sys

from .runner import main
from .steps import SETUP, STEPS

sys.exit(main(STEPS, SETUP))
