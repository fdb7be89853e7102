"""Handles job submissions: the source file of a job version, which is kept for people to read."""

from typing import Final

from nodestate.errors import RequestError
from nodestate.formats.secret import Secret
from nodestate.jobspec.rules import check_counts
from nodestate.model.job import JobKey, JobSource, version_key
from nodestate.server.api.call import HttpCall, begin_read, read_job_record, text_reply
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import BODY_LENGTH
from nodestate.server.api.shapes import encode
from nodestate.server.calls.problems import too_large
from nodestate.wire.work import JobSent, JobSubmission, SubmissionSent

SOURCE_BYTES_MAX: Final = 1_000_000
"""Nomad's default `job_max_source_size`."""
NOT_FOUND: Final = "job source not found"
BAD_VERSION: Final = "Unable to parse job submission version parameter"


def read_registration(call: HttpCall) -> JobSent:
    """Decode a job registration; only one with a job source may exceed `body_bytes_max`."""
    config = call.backend.config
    sent = call.decoded(JobSent, check_counts)
    if len(call.content) > config.body_bytes_max and (
        sent.submission is None or len(encode(sent.job)) > config.body_bytes_max
    ):
        raise too_large(BODY_LENGTH, "body_bytes_max", config.body_bytes_max)
    return sent


def why_not_kept(sent: SubmissionSent) -> str:
    """Return a warning if the job's source cannot be stored with the job, or else `""`."""
    flags = sent.variable_flags or {}
    texts = (sent.source, sent.variables, sent.format, *flags, *flags.values())
    byte_count = sum(len(text.encode()) for text in texts)
    if byte_count > SOURCE_BYTES_MAX:
        return (
            f"job source size of {byte_count / 1e6:.1f} MB exceeds maximum of "
            f"{SOURCE_BYTES_MAX / 1e6:.1f} MB and will be discarded"
        )
    return ""


def source_of(sent: SubmissionSent) -> JobSource:
    flags = sent.variable_flags
    return JobSource(
        format=sent.format,
        source=Secret(sent.source),
        variables=Secret(sent.variables),
        variable_flags={name: Secret(flags[name]) for name in flags} if flags else {},
    )


async def read_source(call: HttpCall, key: JobKey) -> Reply:
    """Answer with the submission of the job version that `?version` names."""
    text = call.query.get("version", "")
    if not (text.isascii() and text.isdigit() and len(text) <= 20):
        raise RequestError(BAD_VERSION)
    options = await begin_read(call)
    state, job, headers = await read_job_record(call, options, key)
    versions = [] if job is None else state.history_of(job)
    version = next((one for one in versions if one.version == int(text)), None)
    source = None if version is None else state.job_sources.get(version_key(version))
    if version is None or source is None:
        return text_reply(404, NOT_FOUND, headers)
    flags = {name: value.reveal() for name, value in source.variable_flags.items()}
    shown = JobSubmission(
        format=source.format,
        job_id=version.id,
        job_modify_index=version.job_modify_index,
        namespace=version.namespace,
        source=source.source.reveal(),
        variable_flags=flags,
        variables=source.variables.reveal(),
        version=version.version,
    )
    return call.json(shown, headers=headers)
