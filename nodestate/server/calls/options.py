"""The parameters of a request, and how a read is to be answered."""

from collections.abc import Mapping
from typing import Final

import msgspec

NO_SUCH_REGION: Final = "No path to region"
ALL_NAMESPACES: Final = "*"


Query = Mapping[str, str]
NO_QUERY: Final[Query] = {}


class ReadOptions(msgspec.Struct, frozen=True):
    """How to answer a read; with `index` 0 it does not block.

    At most one of `is_stale` and `is_consistent` is set.
    """

    index: int = 0
    wait_s: float = 0.0
    is_stale: bool = False
    is_consistent: bool = False


PLAIN_READ: Final = ReadOptions()
CONSISTENT_READ: Final = ReadOptions(is_consistent=True)
STALE_READ: Final = ReadOptions(is_stale=True)
