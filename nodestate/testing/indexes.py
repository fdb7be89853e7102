"""What `new_index` changes in requests and answers: Raft indexes, and the cluster's id."""

import re
from typing import Final

SHIFT: Final = 1_000_000

# Only known keys: a task's `Config` may have a `ShardIndex`. Text has escaped quotes.
IN_JSON: Final = re.compile(
    rb'("(?:\w*(?:Modify|Create|Eval|AllocUpdate|Heartbeat)|Snapshot|Ready|Wanted|Next'
    rb'|First|Last|From|To)?Index"\s*:\s*)([1-9]\d*)'
)
_IN_HEADER: Final = re.compile(rb"(?im)^(x-no(?:mad|destate)-\S*index: )([1-9]\d*)")
_IN_QUERY: Final = re.compile(rb"([?&](?:cas|index|\w+_index)=)(\d+)")
_REAL_ID: Final = re.compile(rb"(?im)^x-nodestate-cluster: (?!other-)")
_OTHER_ID: Final = re.compile(rb"(?im)^(x-nodestate-(?:index-)?cluster: )other-")


def real_request(head: bytes, body: bytearray) -> bytes:
    """Take the shift off, keeping the body's length; ask for no gzip and no chunks."""
    head = _OTHER_ID.sub(rb"\1", _IN_QUERY.sub(_lowered, head))
    head = re.sub(rb"(?im)^(accept-encoding|connection):.*\n", b"", head)
    sent = IN_JSON.sub(lambda found: _lowered(found).ljust(len(found[0])), body)
    return head.replace(b" HTTP/1.1\r", b" HTTP/1.0\r", 1) + sent


def shifted_head(head: bytes, request: bytes) -> bytes:
    if not _REAL_ID.search(request):  # such a client takes no other cluster's answer
        head = _REAL_ID.sub(rb"\g<0>other-", head)
    return _IN_HEADER.sub(raised, re.sub(rb"(?im)^content-length:.*\n", b"", head))


def raised(found: re.Match[bytes]) -> bytes:
    return b"%b%d" % (found[1], int(found[2]) + SHIFT)


def _lowered(found: re.Match[bytes]) -> bytes:
    index = int(found[2])
    return b"%b%d" % (found[1], index - SHIFT if index > SHIFT else index)
