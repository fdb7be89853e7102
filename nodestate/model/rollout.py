"""The forecast of a dry run: in which steps a changed job will be rolled out."""

from enum import StrEnum

from nodestate.model.node import Record


class RolloutAction(StrEnum):
    """What a step does."""

    STOP = "stop"
    IN_PLACE = "in-place"
    CANARY = "canary"
    PROMOTE = "promote"
    PLACE = "place"
    REPLACE = "replace"


class RolloutStep(Record, frozen=True, kw_only=True):
    """One step and the number of allocations in it; `text` is for people."""

    action: RolloutAction
    count: int
    text: str


class GroupRollout(Record, frozen=True, kw_only=True):
    """The steps for one group. `duration_min` is in ns; `risks` may hold it up."""

    steps: tuple[RolloutStep, ...] = ()
    duration_min: int = 0
    on_failure: str = ""
    risks: tuple[str, ...] = ()
