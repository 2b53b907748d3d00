"""Fixture with an HTTP server whose agent and servers are fakes."""

from tests.http.conftest import api as api
