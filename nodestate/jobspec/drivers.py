"""How a node gets a missing driver. Commands load this module, so it imports little."""

from typing import Final

from nodestate.model.job import TaskGroup

ADVICE_LENGTH_MAX: Final = 256
"""The advice quotes the job, and a drain's preview repeats it for each allocation."""
DRIVER_FLAGS: Final = {"docker": "-docker", "raw_exec": "-raw-exec"}
"""The drivers of our own agent, each with the flag that turns it on."""


def driver_advice(group: TaskGroup) -> tuple[str, str]:
    """Return two texts for "missing drivers": what the group needs, and how to get it."""
    drivers = sorted({task.driver for task in group.tasks})
    offers = ", and ".join(
        f"{one} only with {DRIVER_FLAGS[one]}"
        if one in DRIVER_FLAGS
        else f"no {one} driver"
        for one in drivers
    )
    return (
        f"the group needs {', '.join(drivers)}"[:ADVICE_LENGTH_MAX],
        f"nodestate's agent has {offers}"[:ADVICE_LENGTH_MAX],
    )
