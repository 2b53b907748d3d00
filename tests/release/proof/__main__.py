"""Entry point of `scripts/prove`."""

import sys

from .runner import main
from .steps import SETUP, list_exhaustive_steps, list_release_steps

sys.exit(main(list_release_steps, list_exhaustive_steps, SETUP))
