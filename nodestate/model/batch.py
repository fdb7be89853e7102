"""The blocks that make a batch job a parent, whose children run on a schedule or on request."""

from typing import Annotated, Final

from nodestate.model.node import Record
from nodestate.model.versions import Since

PERIODIC_INFIX: Final = "/periodic-"
DISPATCH_INFIX: Final = "/dispatch-"
"""A child job's id is its parent's id, then one of these infixes, then a suffix."""

CRON: Final = "cron"
UTC: Final = "UTC"

PAYLOAD_OPTIONAL: Final = "optional"
PAYLOAD_REQUIRED: Final = "required"
PAYLOAD_FORBIDDEN: Final = "forbidden"
PAYLOAD_BYTES_MAX: Final = 16 << 10


class Periodic(Record, frozen=True, kw_only=True):
    """When a job launches a child. `spec` is the older form of `specs`."""

    enabled: Annotated[bool, Since(5)] = True
    spec: Annotated[str, Since(5)] = ""
    specs: Annotated[tuple[str, ...], Since(5)] = ()
    spec_type: Annotated[str, Since(5)] = CRON
    prohibit_overlap: Annotated[bool, Since(5)] = False
    time_zone: Annotated[str, Since(5)] = UTC

    @property
    def all_specs(self) -> tuple[str, ...]:
        return (self.spec, *self.specs) if self.spec else self.specs


class Parameterized(Record, frozen=True, kw_only=True):
    """The payload and the metadata keys that a dispatch of the job may or must provide."""

    payload: Annotated[str, Since(5)] = PAYLOAD_OPTIONAL
    meta_required: Annotated[tuple[str, ...] | None, Since(5)] = None
    meta_optional: Annotated[tuple[str, ...] | None, Since(5)] = None


class LaunchCursor(Record, frozen=True, kw_only=True):
    """A periodic job's position in its schedule: the next launch is the first after `after_s`.

    A job has a cursor for as long as it launches children. `create_index` is the index of the log
    entry that last moved the cursor.
    """

    namespace: str
    job_id: str
    after_s: int
    create_index: int
