"""Fixture with an HTTP server whose agent and servers are fakes."""

from tests.unit.http.conftest import api as api
