"""Parses an artifact's source: a URL whose query also says how to check and unpack the download.

A source may hold a password or a token, so no error here quotes any part of it.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote, urlencode, urlsplit

from nodestate.errors import NodestateError

ARCHIVES: Final = {
    "tar.gz": "tar.gz",
    "tgz": "tar.gz",
    "tar.bz2": "tar.bz2",
    "tbz2": "tar.bz2",
    "tar.xz": "tar.xz",
    "txz": "tar.xz",
    "tar.zst": "tar.zst",
    "tzst": "tar.zst",
    **{name: name for name in ("tar", "zip", "gz", "bz2", "xz", "zst")},
}
"""The archive format for each file ending; the first ending that matches counts."""
SHOWN_MAX: Final = 256

_GETTER: Final = re.compile(r"([A-Za-z][A-Za-z0-9]{0,15})(::|://)")
_SHORTHANDS: Final = {
    "git": re.compile(r"git@|(github\.com|gitlab\.com|bitbucket\.org)/"),
    "s3": re.compile(r"[^/]*\.amazonaws\.com/"),
    "gcs": re.compile(r"[^/]*\.googleapis\.com/"),
}
_HTTP: Final = ("http", "https")


class SourceError(NodestateError):
    """An artifact's source is not a URL that can be downloaded."""


class UnsupportedSourceError(SourceError):
    """A source needs more than a download over HTTP. `kind` names what it needs, such as `git`."""

    def __init__(self, kind: str, cause: str) -> None:
        super().__init__(cause)
        self.kind = kind


class Source(NamedTuple):
    """A parsed artifact source: the URL to request, and how to check, unpack and name the file."""

    url: SplitResult
    archive: str
    """One of the formats in `ARCHIVES`, or `""`."""
    checksum: str
    filename: str
    """The file's name in the destination directory, or `""` if the destination is used as it is."""


def read_source(text: str, options: Mapping[str, str], mode: str) -> Source:
    """Read a source as Nomad does; its `options` join the query. Raises `SourceError`."""
    text = _http_url(text)
    try:
        url = urlsplit(text)
        pairs = parse_qsl(url.query, keep_blank_values=True, errors="surrogateescape")
    except ValueError:
        raise SourceError("the source is not a valid URL") from None
    pairs = [one for one in pairs if one[0] not in options] + list(options.items())
    first = dict(reversed(pairs))
    path = unquote(url.path, errors="surrogateescape")
    by_ending = next((one for one in ARCHIVES if path.endswith(f".{one}")), "")
    archive = ARCHIVES.get(first.get("archive") or by_ending, "")
    checksum = first.get("checksum", "")
    if "//" in url.path:
        raise UnsupportedSourceError("subdirectory", "an artifact with // in its path")
    if checksum.startswith("file:"):
        raise UnsupportedSourceError("checksum-file", "a checksum from a file")
    own, filename = {"archive", "checksum"}, ""
    if not archive and mode != "file":
        if mode == "dir" or path.endswith("/"):
            cause = "an artifact that is a directory, but no archive"
            raise UnsupportedSourceError("directory", cause)
        filename = first.get("filename") or path.rpartition("/")[2] or "."
        own.add("filename")
    sent = sorted((one for one in pairs if one[0] not in own), key=lambda one: one[0])
    query = urlencode(sent, errors="surrogateescape")
    return Source(url._replace(query=query, fragment=""), archive, checksum, filename)


def _http_url(text: str) -> str:
    """Return a source's HTTP URL, without a forced getter such as `http::` in `http::https://…`.

    Raises `UnsupportedSourceError` for any other kind of source.
    """
    found = _GETTER.match(text)
    if found and found[2] == "::" and found[1] in _HTTP:
        text = text[found.end() :]
        found = _GETTER.match(text)
    if found and found[2] == "://" and found[1].lower() in _HTTP:
        return text
    kind = found[1].lower() if found else ""
    if kind not in ("git", "hg", "s3", "gcs"):
        fitting = (name for name, form in _SHORTHANDS.items() if form.match(text))
        kind = next(fitting, "other")
    place = "a source that is not HTTP" if kind == "other" else kind
    raise UnsupportedSourceError(kind, f"an artifact from {place}")


def shown_source(text: str) -> str:
    """Return a source without user, password and query, even if it is not a valid URL."""
    scheme = re.match(r"(\w{1,16}::)?(\w{1,16}://)?", text)
    assert scheme is not None
    place, *query = re.split(r"[?#]", text[scheme.end() :], maxsplit=1)
    # An `@` after a `?` or `#` may end a password that contains that character, or be part of the
    # query. So nothing after the scheme is shown.
    place = "..." if "@" in "".join(query) else place.rpartition("@")[2]
    return (scheme[0] + place)[:SHOWN_MAX]
