"""Rewrites requests and answers for the fault `new_index`, which imitates another cluster.

In answers, the proxy raises the Raft indexes by `SHIFT`, and puts `other-` before the cluster's id.
In requests, it undoes both changes.
"""

import re
from typing import Final

SHIFT: Final = 1_000_000

# Only keys that are known to hold Raft indexes: a task's `Config` may have a `ShardIndex`.
# JSON inside a string does not match, because its quotes are escaped.
IN_JSON: Final = re.compile(
    rb'("(?:\w*(?:Modify|Create|Eval|AllocUpdate|Heartbeat)|Snapshot|Ready|Wanted|Next'
    rb'|First|Last|From|To)?Index"\s*:\s*)([1-9]\d*)'
)
_IN_HEADER: Final = re.compile(rb"(?im)^(x-no(?:mad|destate)-\S*index: )([1-9]\d*)")
_IN_QUERY: Final = re.compile(rb"([?&](?:cas|index|\w+_index)=)(\d+)")
_POSITION: Final = re.compile(rb'(?im)(^x-nodestate-position: |^{"Position":")(\d+)@')
_AFTER: Final = re.compile(rb"([?&]after=)(\d+)(?:@|%40)(other-)?")
_REAL_ID: Final = re.compile(rb"(?im)^x-nodestate-cluster: (?!other-)")
_OTHER_ID: Final = re.compile(rb"(?im)^(x-nodestate-(?:index-)?cluster: )other-")


def real_request(head: bytes, body: bytearray) -> bytes:
    """Return a request for the server: indexes lowered by `SHIFT`, and no `other-` in the id.

    An index of at most `SHIFT` stays as it is. The body is padded to its old length, so that
    `Content-Length` stays right. The request asks for HTTP/1.0 and no compression, so that the
    answer is plain text that the proxy can rewrite.
    """
    head = _OTHER_ID.sub(rb"\1", _IN_QUERY.sub(_lowered, head))
    # To the server, a position from before the fault must look like another cluster's.
    head = _AFTER.sub(lambda x: _lowered(x) + (b"@" if x[3] else b"@other-"), head)
    head = re.sub(rb"(?im)^(accept-encoding|connection):.*\n", b"", head)
    sent = IN_JSON.sub(lambda found: _lowered(found).ljust(len(found[0])), body)
    return head.replace(b" HTTP/1.1\r", b" HTTP/1.0\r", 1) + sent


def shifted_head(head: bytes, request: bytes) -> bytes:
    """Return an answer's head with raised indexes and the other cluster's id.

    The id stays as it is if `request` names the real cluster. `Content-Length` is removed, since
    raised indexes make the body longer.
    """
    # A client that names the real cluster in its request would refuse another cluster's answer.
    prefix = b"" if _REAL_ID.search(request) else b"other-"
    head = _REAL_ID.sub(rb"\g<0>" + prefix, head)
    head = _POSITION.sub(lambda found: _raised(found) + b"@" + prefix, head)
    return _IN_HEADER.sub(_raised, re.sub(rb"(?im)^content-length:.*\n", b"", head))


def shifted_body(piece: bytes) -> bytes:
    piece = _POSITION.sub(lambda found: _raised(found) + b"@other-", piece)
    return IN_JSON.sub(_raised, piece)


def _raised(found: re.Match[bytes]) -> bytes:
    """Return the text of a regex match of a name and an index, with `SHIFT` added to the index."""
    return b"%b%d" % (found[1], int(found[2]) + SHIFT)


def _lowered(found: re.Match[bytes]) -> bytes:
    index = int(found[2])
    return b"%b%d" % (found[1], index - SHIFT if index > SHIFT else index)
