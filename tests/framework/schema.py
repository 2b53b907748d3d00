"""The schema of the program, with all features."""

from typing import Final

from discovery.__main__ import load_schema

SCHEMA: Final = load_schema()
METHODS: Final = SCHEMA.methods
decode_block: Final = SCHEMA.decode_block
