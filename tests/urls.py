"""Opens URLs of local servers, for tests that go on after an error."""

from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener


def open_url(request, timeout=None, context=None):
    """Act as `urlopen` without a proxy, but close an error's answer: an open one fails the test."""
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
    try:
        return opener.open(request, timeout=timeout)
    except HTTPError as error:
        error.close()
        raise
