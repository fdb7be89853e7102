"""Serves the web page in `nodestate/server/web`, and lets it fail over to the other servers.

The files are public; everything the page shows comes from `/v1` with the user's token.
To a browser each server is another origin. So the page's content security policy names
the other servers, and they answer it with CORS headers.
"""

import re
from pathlib import Path
from typing import Final
from urllib.parse import quote

from aiohttp import web
from aiohttp.hdrs import ACCEPT, CONTENT_TYPE, ORIGIN, REFERER, UPGRADE
from multidict import istr

from nodestate import jobspec
from nodestate.config.settings import is_loopback
from nodestate.server.api.call import NEVER_HEARD_MS, HttpBackend, problem_reply
from nodestate.server.api.problems import wrong_method
from nodestate.server.api.replies import TEXT_TYPE, Body, Reply
from nodestate.wire.problems import Problem

DIRECTORY: Final = Path(__file__).parent.parent / "web"
EXAMPLES: Final = Path(jobspec.__file__).parent / "examples"
"""The example job files that `job init` writes; the page's job editor offers them too."""
ROOT: Final = "/ui/"
ASSETS: Final = "/ui/assets/"
INDEX: Final = "/ui/assets/index.html"
PAGE_HEADER: Final = istr("X-Nodestate-Page")
APPLIED_LINE: Final = b"X-Nodestate-Applied: %d\r\n"
"""Tells the page the last entry that an answer is sure to have. Behind a proxy, the answer may be
from a server that lags behind the server of the page's event stream."""
"""The page's script sends this header with every request. A form or a link cannot send it."""
WITHOUT_PAGE_HEADER: Final = Problem(
    403, f"a write from the web page needs the header {PAGE_HEADER}"
)

_TYPES: Final = {
    ".css": b"text/css; charset=utf-8",
    ".hcl": b"text/plain; charset=utf-8",
    ".html": b"text/html; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
_FILE_HEADERS: Final = (
    b"Content-Type: %b\r\n"
    b"Cache-Control: no-cache\r\n"
    b"Referrer-Policy: same-origin\r\n"
    b"Content-Security-Policy: default-src 'none'; script-src 'self'; "
    b"style-src 'self'; img-src 'self'; connect-src 'self' %b; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; "
    b"require-trusted-types-for 'script'\r\n"
)
_PREFLIGHT_HEADERS: Final = (
    b"Access-Control-Allow-Methods: GET, HEAD, PUT, DELETE\r\n"
    b"Access-Control-Allow-Headers: "
    b"Content-Type, Idempotency-Key, X-Nodestate-Page, X-Nodestate-Reason, "
    b"X-Nomad-Token\r\n"
    b"Access-Control-Max-Age: 600\r\n"
)
_EXPOSED_HEADERS: Final = (
    b"Access-Control-Expose-Headers: X-Nodestate-Applied, "
    b"X-Nodestate-Outcome, X-Nomad-Index, X-Nomad-LastContact, X-Nomad-NextToken\r\n"
    b"Vary: Origin\r\n"
)
# A content security policy has no syntax for IPv6 addresses, and 0.0.0.0 names no server.
_ADDRESS: Final = re.compile(r"(?!0\.0\.0\.0:)([a-z0-9.-]+)(:[0-9]+)")

_FILES: Final = {
    f"{prefix}{path.relative_to(folder)}": Body.precompressed(path.read_bytes())
    for prefix, folder in ((ASSETS, DIRECTORY), (f"{ASSETS}examples/", EXAMPLES))
    for path in folder.rglob("*")
    if path.suffix in _TYPES
}
"""The page's files by URL path, so that no request names a disk path. They are read at the start,
because an upgrade replaces them while the server runs."""


def state_age_ms(backend: HttpBackend) -> int:
    """Return how far this server may be behind its leader, so that the page can mark old data."""
    contact_s = backend.leadership.status().last_contact_s
    if contact_s is None:
        return NEVER_HEARD_MS
    # A healthy follower's last contact is up to two heartbeats old, which is no cause to warn.
    grace_s = 2 * backend.config.raft_heartbeat_s
    return int(max(0.0, contact_s - grace_s) * 1000)


def lacks_page_header(request: web.BaseRequest) -> bool:
    """Say whether a request comes from a form or a link in our page, and not from its script.

    The page never writes in that way. Any script of the same origin may still write, because behind
    a proxy `/ui/` may be Nomad's own page.
    """
    headers = request.headers
    is_from_page = headers.get(REFERER, "").startswith(headers[ORIGIN] + ROOT)
    is_form = (
        headers.get("Sec-Fetch-Mode") == "navigate"  # not sent over plain HTTP
        or headers.get(ACCEPT, "").startswith("text/html")
    )
    is_ping = headers.get(CONTENT_TYPE) == "text/ping"  # comes without a Referer
    return (is_ping or (is_from_page and is_form)) and PAGE_HEADER not in headers


class WebPage:
    """Serves the web page's files, and the CORS headers that let the page use other servers."""

    def __init__(self, backend: HttpBackend) -> None:
        self._config = backend.config
        self._leadership = backend.leadership
        self._allowed = {origin.lower() for origin in self._config.http_origins_allowed}

    def answer(
        self, request: web.BaseRequest, path: str, query_text: str
    ) -> Reply | None:
        """Answer a request that has no API route; `None` if it is not for the page."""
        if request.method == "OPTIONS" and self._trusts_origin(request):
            return Reply(200, _PREFLIGHT_HEADERS, Body(b""))
        if path not in {"/", "/ui"} and not path.startswith(ROOT):
            return None
        if request.method not in {"GET", "HEAD"}:
            return problem_reply(wrong_method(b"GET, HEAD"), is_write=False)
        if not path.startswith(ROOT):
            query = quote(query_text, safe="%&+=", errors="replace")
            location = f"Location: {ROOT}{query and '?'}{query}\r\n".encode("ascii")
            text = b"the web page is at /ui/; for the API try /v1/nodes?pretty"
            return Reply(307, TEXT_TYPE + location, Body(text))
        # Each screen has its own path. All get the index file, whose script reads the path.
        name = path if path.startswith(ASSETS) else INDEX
        body = _FILES.get(name)
        if body is None:
            return None
        servers = " ".join(self._other_origins()).encode("ascii")
        if name == INDEX:
            body = Body(body.plain.replace(b"{{servers}}", servers))
        # In a content security policy, `http://host` does not cover `ws://host`.
        sockets = b"".join(
            b" ws" + one.removeprefix(b"http") for one in servers.split()
        )
        headers = _FILE_HEADERS % (_TYPES[Path(name).suffix], servers + sockets)
        return Reply(200, headers, body)

    def has_failed_over(self, request: web.BaseRequest) -> bool:
        """Say whether a request is from the page of another server of this cluster."""
        # A WebSocket cannot carry our header, but only a script can open a WebSocket.
        is_script = PAGE_HEADER in request.headers or UPGRADE in request.headers
        return is_script and self._trusts_origin(request)

    def share(self, request: web.BaseRequest, reply: Reply) -> None:
        """Add CORS headers to the reply if the request is from a page of a trusted origin.

        A page needs these headers after failing over to this server.
        """
        is_for_page = PAGE_HEADER in request.headers or request.method == "OPTIONS"
        if not (is_for_page and self._trusts_origin(request)):
            return
        # `http_response_headers` may have set this header, and browsers refuse a duplicate.
        if b"access-control-allow-origin:" not in reply.headers.lower():
            origin = request.headers[ORIGIN].encode()
            reply.headers += b"Access-Control-Allow-Origin: %b\r\n" % origin
        reply.headers += _EXPOSED_HEADERS

    def _trusts_origin(self, request: web.BaseRequest) -> bool:
        origin = request.headers.get(ORIGIN)
        return origin in self._allowed or origin in self._other_origins(aliases=True)

    def _other_origins(self, *, aliases: bool = False) -> list[str]:
        """Return the other servers' origins; `aliases` adds `localhost` for loopback."""
        is_secure = self._config.has_http_tls
        scheme, default_port = ("https", ":443") if is_secure else ("http", ":80")
        origins = []
        for server in self._leadership.servers():
            found = _ADDRESS.fullmatch(server.http_address.lower())
            if found is None or server.server_id == self._config.name:
                continue
            host, port = found[1], found[2].removesuffix(default_port)
            origins.append(f"{scheme}://{host}{port}")
            if aliases and is_loopback(host):
                origins.append(f"{scheme}://localhost{port}")
        return origins
