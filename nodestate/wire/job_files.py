"""The request that has a job file parsed."""

import msgspec

from nodestate.model.decoding import Handwritten


class ParseSent(Handwritten, frozen=True, kw_only=True):
    """A job file in HCL, the text of a variable file for it, and values as of `-var`."""

    job_hcl: str = msgspec.field(name="JobHCL", default="")
    variables: str = ""
    variable_flags: dict[str, str] | None = None
    canonicalize: bool = False
