"""Finds the job that a request's path names, although a job's id may contain slashes."""

from typing import Final

from nodestate.errors import RequestError
from nodestate.model.job import JobKey
from nodestate.server.api import request
from nodestate.server.api.call import (
    HttpCall,
)

NOT_UNICODE: Final = "job ID is not valid Unicode"


def key_of(call: HttpCall) -> JobKey:
    """Return the key of the job that the path and the namespace name."""
    namespace = request.read_namespace(call.query)
    try:
        call.id_text.encode()
    except UnicodeEncodeError:
        raise RequestError(NOT_UNICODE) from None
    key = JobKey((namespace, call.id_text))
    jobs = call.backend.view.state().jobs
    if key not in jobs and call.request.path.endswith(f"{call.id_text}/"):
        # Routing ignores a trailing slash, but a job's id may end in a slash, and some clients do
        # not escape it.
        with_slash = JobKey((namespace, f"{call.id_text}/"))
        if with_slash in jobs:
            return with_slash
    return key


def take_namesake(call: HttpCall, ending: str) -> bool:
    """Redirect the call to the job whose id is the path's id plus `ending`, if that job exists.

    Returns whether the job exists. An id may contain slashes, so `/v1/job/web/scale` can mean the
    job `web/scale` as well as the endpoint `/scale` of the job `web`.
    """
    namespace, id_ = key_of(call)
    is_there = (namespace, id_ + ending) in call.backend.view.state().jobs
    if is_there:
        call.id_text = id_ + ending
    return is_there


def is_last_slash_escaped(call: HttpCall) -> bool:
    return "%2f" in call.request.rel_url.raw_path.rstrip("/").rpartition("/")[2].lower()
