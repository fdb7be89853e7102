"""Orders records by age, also after a restore.

A restore from a longer log caps the records' indexes, so that many records get the same one. Their
times then tell which is older. Records of one log entry have the same time too.
"""

from operator import attrgetter
from typing import Final

CREATED: Final = attrgetter("create_index", "create_time")
"""The sort key of allocations, evaluations and deployments, the oldest first."""
