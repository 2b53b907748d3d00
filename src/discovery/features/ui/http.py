"""Route of the web UI's pages."""

from typing import Final

from discovery.http.endpoints.access import anyone
from discovery.http.routes import Route

from .serving import serve

ROUTES: Final = ()
PAGES: Final = Route("/ui/", {"GET": serve, "HEAD": serve}, anyone)
"""The files contain no data, so they need no token. `Feature.home` replaces the path."""
