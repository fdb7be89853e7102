"""The properties of each task driver that servers and agents need to know.

The command line loads this module, so it imports little.
"""

from typing import Final, Literal, NamedTuple

from nodestate.model.job import TaskGroup

ADVICE_LENGTH_MAX: Final = 256
"""Advice is cut to this length: it quotes the job, and a drain's preview repeats it for each
allocation."""
RAW_EXEC: Final = "raw_exec"


class Traits(NamedTuple):
    """The properties of one task driver. The defaults are those of an unknown driver."""

    flag: str = ""
    """The flag that turns the driver on in nodestate's agent; empty if only Nomad's agent has
    it."""
    isolates: bool = False
    """Commands in the task cannot see the node's files."""
    has_own_paths: bool = False
    """The task sees `/alloc`, `/local` and `/secrets`."""
    has_image: bool = False
    """The task runs from an image. Its command, users and initial environment come from the image,
    and are left to the driver."""
    can: frozenset[Literal["bridge", "dns", "memory_max", "volumes"]] = frozenset()


TRAITS: Final = {
    "docker": Traits(
        "-docker",
        isolates=True,
        has_own_paths=True,
        has_image=True,
        can=frozenset({"bridge", "dns", "memory_max", "volumes"}),
    ),
    "exec": Traits(isolates=True),
    "podman": Traits(isolates=True),
    RAW_EXEC: Traits("-raw-exec"),
}


def traits_of(driver: str) -> Traits:
    return TRAITS.get(driver, Traits())


def driver_advice(group: TaskGroup) -> tuple[str, str]:
    """Explain "missing drivers" in two texts: the group's drivers, and how to get them."""
    drivers = sorted({task.driver for task in group.tasks})
    offers = ", and ".join(
        f"{one} only with {flag}"
        if (flag := traits_of(one).flag)
        else f"no {one} driver"
        for one in drivers
    )
    return (
        f"the group needs {', '.join(drivers)}"[:ADVICE_LENGTH_MAX],
        f"nodestate's agent has {offers}"[:ADVICE_LENGTH_MAX],
    )
