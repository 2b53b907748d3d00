"""Bundle for bug reports: `recording` collects its files, and removes what may be secret."""
