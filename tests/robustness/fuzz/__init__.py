"""Coverage-guided fuzzing of all parsers that receive data from other machines. See docs/contributing/testing.md."""
