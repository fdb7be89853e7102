"""Looks up a host name's addresses, and tells a name that has none from a name server that fails.

`getaddrinfo` cannot tell the two apart: glibc returns the error of its last source. With RHEL's
`hosts: files dns myhostname`, a silent name server gives `EAI_NONAME` for every machine.
"""

import os
import socket
from typing import Final

from dns import flags, name, resolver
from dns.exception import DNSException

RESEND_S: Final = 1.0
"""The extra time for a second query, after the first one has got no answer."""

_NO_SUCH_NAME: Final = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})


def addresses_of(host: str) -> list[str]:
    """Return the host's IP addresses. The call blocks, and raises `OSError` if the look-up fails.

    The list is empty only if the first name server confirms that the name has no address.
    """
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        if error.errno not in _NO_SUCH_NAME:
            raise
        if not is_confirmed_missing(host):
            raise OSError(
                "no name server confirms that the name has no address"
            ) from error
        return []
    return [*dict.fromkeys(str(address[0]) for *_, address in found)]


def is_confirmed_missing(host: str) -> bool:
    """Say whether the first name server of `resolv.conf` confirms that the host has no address.

    The name is asked for as it is, and in each search domain.
    """
    try:
        servers = resolver.Resolver()
        # Later name servers are not asked. They are often public ones, which would deny all of the
        # site's names while the first is down.
        servers.nameservers = servers.nameservers[:1]
        servers.lifetime = servers.timeout + RESEND_S
        domains = servers.search or [servers.domain]
        if "LOCALDOMAIN" in os.environ:
            domains = [*map(name.from_text, os.environ["LOCALDOMAIN"].split())]
        # dnspython's own search would end at a name that has only other kinds of records.
        names = [name.from_text(host, domain) for domain in [*domains, name.root]]
        return all(_has_no_address(servers, one) for one in dict.fromkeys(names))
    except DNSException, ValueError:  # the latter for a wrong `nameserver` line
        return False


def _has_no_address(servers: resolver.Resolver, full_name: name.Name) -> bool:
    for kind in ("A", "AAAA"):
        try:
            answer = servers.resolve(full_name, kind, raise_on_no_answer=False)
        except resolver.NXDOMAIN:
            return True
        is_referral = not answer.response.flags & (flags.AA | flags.RA)
        if answer.rrset or is_referral:
            return False
    return True
