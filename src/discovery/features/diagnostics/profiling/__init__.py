"""Profiles of this process for `go tool pprof`. The first request for a profile loads this package."""
