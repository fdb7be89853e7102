"""The body of the request to parse a job file."""

import msgspec

from nodestate.model.node import Record


class ParseSent(Record, frozen=True, kw_only=True):
    """A job file in HCL to parse, with the text of a variable file and values as from `-var`.

    With `StrictVariables`, a value for a variable that the job does not declare is an error.
    """

    job_hcl: str = msgspec.field(name="JobHCL", default="")
    variables: str = ""
    variable_flags: dict[str, str] | None = None
    canonicalize: bool = False
    strict_variables: bool = False
