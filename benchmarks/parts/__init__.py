"""Benchmarks of single parts. Run one with `.venv/bin/python -m benchmarks.parts.NAME`; `--help` lists its options."""
