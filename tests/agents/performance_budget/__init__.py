"""Budget of everyday operations: counts of their work, which may not grow unnoticed (docs/contributing/testing.md#budget)."""
