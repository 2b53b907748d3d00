"""Bundle for bug reports: `recording` collects its files, and `scrubbing` removes what may be secret."""
