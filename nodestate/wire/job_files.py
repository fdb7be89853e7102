"""The request that has a job file parsed."""

import msgspec

from nodestate.model.decoding import Handwritten


class ParseSent(Handwritten, frozen=True, kw_only=True):
    """A job file in HCL, and the text of a variable file for it."""

    job_hcl: str = msgspec.field(name="JobHCL", default="")
    variables: str = ""
    canonicalize: bool = False
