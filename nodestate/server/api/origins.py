"""Protection against foreign web pages in a browser that can reach this server.

Cross-site request forgery: a browser sends the requests of any page. The page cannot read
the answer, but a write has happened by then. So writes from another origin are refused;
browsers set `Origin` and `Sec-Fetch-Site`, and pages cannot forge them.

DNS rebinding: once loaded, a page can make its own name resolve to this machine. The
browser then takes this server for the page's origin, and lets the page read. `Host` still
has the page's name, so a loopback listener accepts only IP addresses and its own names.

On other addresses, tools know the server by any name. So there `Host` is checked only if the
request comes from a browser, and only if nothing else keeps a page out: neither ACLs nor TLS.
A name without a dot, such as a container's, passes too, because no website can have it.
"""

import ipaddress
import re
from typing import Final

from aiohttp import web
from aiohttp.hdrs import ACCEPT_LANGUAGE, HOST, ORIGIN, REFERER, UPGRADE, USER_AGENT
from multidict import istr

from nodestate.config.settings import ServerConfig, is_loopback, split_address
from nodestate.model.text import SHOWN_MAX
from nodestate.server.api.web import WITHOUT_PAGE_HEADER, WebPage, lacks_page_header
from nodestate.wire.problems import Problem

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
"""Methods that are not checked for their origin, because they only read."""
SEC_FETCH_SITE: Final = istr("Sec-Fetch-Site")
PRIORITY: Final = istr("Priority")
OTHER_SITES: Final = frozenset({"cross-site", "same-site"})
"""Values of `Sec-Fetch-Site` for a page of another origin."""
HOSTS_KEPT_MAX: Final = 1024
LOCAL_NAME: Final = "localhost"
"""Browsers resolve this name and its subdomains without DNS."""

_HOST: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([^:@\[\]]+))(?::[0-9]*)?")
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}


class OriginCheck:
    """Refuses cross-origin writes and DNS rebinding."""

    def __init__(self, config: ServerConfig, page: WebPage | None = None) -> None:
        self._page = page
        host, _ = split_address(config.http)
        self._checks_every_host = is_loopback(host) or bool(config.http_hosts_allowed)
        self._checks_browsers = not (config.acl_enabled or config.has_http_tls)
        self._names = _own_names(config, host)
        self._origins = {origin.lower() for origin in config.http_origins_allowed}
        self._hosts_known: set[str] = set()

    def problem_with(self, request: web.BaseRequest) -> Problem | None:
        """Return why a request is refused; `None` if it may go on."""
        headers = request.headers
        host = headers.get(HOST)
        if (
            host is not None
            and host not in self._hosts_known
            and self._checks_host(host, request)
            and not self._knows(host)
        ):
            return _refused_host(host)
        # A WebSocket begins as a GET, and browsers let any page open one.
        if request.method in SAFE_METHODS and UPGRADE not in headers:
            return None
        origin = headers.get(ORIGIN)
        if origin is None:
            if headers.get(SEC_FETCH_SITE) not in OTHER_SITES:
                return None
        elif origin.lower() in self._origins or _is_same(origin, host):
            return WITHOUT_PAGE_HEADER if lacks_page_header(request) else None
        elif self._page is not None and self._page.has_failed_over(request):
            return None
        return _refused_origin(origin)

    def _checks_host(self, host: str, request: web.BaseRequest) -> bool:
        if self._checks_every_host:
            return True
        return self._checks_browsers and "." in host and _is_from_browser(request)

    def _knows(self, host: str) -> bool:
        name = _name_in(host)
        if not (name in self._names or _is_local(name) or _is_address(name)):
            return False
        # Clients choose `Host` freely, so the cache needs a limit.
        if len(self._hosts_known) >= HOSTS_KEPT_MAX:
            self._hosts_known.clear()
        self._hosts_known.add(host)
        return True


def _is_from_browser(request: web.BaseRequest) -> bool:
    """Say whether a request has the signs of a browser, even if a script has tried to hide them.

    A page can leave `Referer` out, and send `Accept-Language: *` as the `fetch` of Node.js does.
    But Chromium keeps its `User-Agent`, and Firefox always sends `Priority`.
    """
    headers = request.headers
    return (
        ORIGIN in headers
        or REFERER in headers
        or PRIORITY in headers
        or headers.get(ACCEPT_LANGUAGE, "*") != "*"
        or "Gecko" in headers.get(USER_AGENT, "")
    )


def _own_names(config: ServerConfig, host: str) -> frozenset[str]:
    """Return the names that this cluster's servers are configured with."""
    names = {host, config.name, *config.http_hosts_allowed}
    for entry in config.servers:
        names |= {entry.name, split_address(entry.http)[0]}
    return frozenset(name.lower() for name in names)


def _name_in(host: str) -> str:
    """Return the name in a `Host` header without its port; "" if it is malformed."""
    found = _HOST.fullmatch(host)
    if found is None:
        return ""
    address, name = found.groups("")
    return address or name.lower().removesuffix(".")


def _is_local(name: str) -> bool:
    return name == LOCAL_NAME or name.endswith("." + LOCAL_NAME)


def _is_address(name: str) -> bool:
    """Say whether `name` is an IP address, which DNS rebinding cannot produce."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _is_same(origin: str, host: str | None) -> bool:
    """Say whether `Origin` has the same host and port as `Host`.

    The scheme is not compared: a proxy may end TLS.
    """
    scheme, separator, authority = origin.lower().partition("://")
    if not separator or scheme not in _DEFAULT_PORTS or host is None:
        return False
    port = _DEFAULT_PORTS[scheme]
    return authority.removesuffix(port) == host.lower().removesuffix(port)


def _refused_host(host: str) -> Problem:
    return Problem(
        403,
        f"Host {_shown(host)} is not a name of this server: use its address or "
        "localhost, or allow the name (http_hosts_allowed)",
        closes=True,
    )


def _refused_origin(origin: str | None) -> Problem:
    whose = (
        "a page of another site" if origin is None else f"a page of {_shown(origin)}"
    )
    return Problem(
        403,
        f"{whose} may not write here; allow its origin if it should "
        "(http_origins_allowed)",
    )


def _shown(text: str) -> str:
    return ascii(text[:SHOWN_MAX])
