"""Recognition of a browser's reads, which may have no `Origin`. See `http/browser_requests.py`.

Source: Fetch standard, sections "Forbidden request-header" and "HTTP-network-or-cache fetch".
"""

import re
from typing import Final

from multidict import MultiMapping

_BROWSER_AGENT: Final = re.compile(r"Mozilla/(?!.*(?:PowerShell/|\(compatible;))")
"""`User-Agent` of a browser. PowerShell, WinHTTP and many monitors start theirs in the same way."""


def may_be_browser(headers: MultiMapping[str]) -> bool:
    """Return whether a read with these headers may come from a web page."""
    if "Origin" in headers or "Sec-Fetch-Site" in headers or _BROWSER_AGENT.match(headers.get("User-Agent", "")):
        return True
    # Some browsers let a page change `User-Agent`. But it can neither remove these two headers, nor add one with `Sec-`.
    if "Accept-Language" not in headers or "Accept-Encoding" not in headers:
        return False
    # Node.js and Deno send them too. A browser offers Brotli only over TLS, where it sends `Sec-Fetch-Site`.
    return not ("Sec-Fetch-Mode" in headers or (headers["Accept-Language"] == "*" and "br" in headers["Accept-Encoding"]))
