"""The last time that a leader has watched pass, as far as this server knows.

The leader notes a sighting each second, unless a step of the time is yet to be logged. Servers pass
the newest sighting on with their clocks' readings (`cluster_time`). So a new leader can tell whether
only it was away, or whether nobody was watching. No sighting is stored: after a restart of all
servers, the log's last command stands for one. For that, the leader appends no command with a time
that it has not watched (`admits`).
"""

from collections.abc import Awaitable, Callable

from nodestate.clock import Clock
from nodestate.fsm.clock_steps import last_stamp
from nodestate.interfaces import StateView
from nodestate.model.clock_steps import STEP_NS_MIN, Sighting
from nodestate.model.command import Command, RaiseVersion, StepClock
from nodestate.model.versions import CLOCK_STEPS_VERSION


class WatchedTime:
    """Keeps the newest sighting.

    `ask_majority` must `note` the sightings of a majority of the voters, or raise `NoLeaderError`.
    `last_command` returns the index and the time of the last command from before this term.
    """

    def __init__(
        self,
        clock: Clock,
        view: StateView,
        *,
        ask_majority: Callable[[], Awaitable[None]],
        last_command: Callable[[], Sighting | None],
    ) -> None:
        self._clock = clock
        self._view = view
        self._ask_majority = ask_majority
        self._last_command = last_command
        self.noted: Sighting | None = None
        self.admitted_ns = range(0)
        """On the leader: the timestamps for which `admits` need not be asked."""

    def note(self, sighting: Sighting | None) -> None:
        if sighting is not None and (self.noted is None or sighting > self.noted):
            self.noted = sighting

    def on_leadership_changed(self) -> None:
        """Forget `admitted_ns`: until this server leads again, another may log a step."""
        self.admitted_ns = range(0)

    def _newest(self) -> Sighting | None:
        """Return the newest sighting. A step that was logged since counts as one."""
        steps = self._view.state().logged_steps
        if steps and self.noted is not None:
            self.note(Sighting(steps[-1].index, steps[-1].after_ns))
        return self.noted

    def advance(self) -> bool:
        """On the leader: note the present time, unless a step may have come; say whether it was noted."""
        newest, now_ns = self._newest(), self._clock.now_ns()
        if newest is None or abs(now_ns - newest.at_ns) > STEP_NS_MIN:
            self.admitted_ns = range(0)
            return False
        self.note(Sighting(self._view.applied_index(), now_ns))
        self.admitted_ns = range(now_ns - STEP_NS_MIN, now_ns + STEP_NS_MIN)
        return True

    def admits(self, command: Command) -> bool:
        """On the leader: say whether a command may enter the log now.

        A write with the new time must wait until the step is logged. Otherwise a restart of all
        servers, or a clock that is mended at once, would leave the write in the log without its
        step. A write with the old time must not follow the step, which has not moved its deadline.
        A decision may be older, since a step makes it void.
        """
        if command.decided_index or isinstance(command, RaiseVersion | StepClock):
            return True
        # Version 0 is a state that has yet to be replayed.
        if 0 < self._view.state().version < CLOCK_STEPS_VERSION:
            return True
        return self.advance() and command.at_ns in self.admitted_ns

    async def before_step(self) -> Sighting | None:
        """On the leader: return the last sighting before an unlogged step; `None` without a step.

        Raises `NoLeaderError` if no majority answers.
        """
        await self._ask_majority()
        if self.noted is None:
            # Only if nobody has a sighting: the last command may be from after the step.
            now = Sighting(self._view.applied_index(), self._clock.now_ns())
            self.note(self._last_command() or last_stamp(self._view.state()) or now)
        return None if self.advance() else self.noted

    def unlogged_ns(self) -> int:
        """Return the length of a step that has come since the newest sighting; 0 without one."""
        newest = self._newest()
        length_ns = 0 if newest is None else self._clock.now_ns() - newest.at_ns
        return length_ns if abs(length_ns) > STEP_NS_MIN else 0

    def now_ns(self) -> int | None:
        """Return the cluster's time, which stands still at a step until the state has the step.

        Use this to judge an age where no log entry has to confirm the verdict. The result is `None`
        before the first sighting, and while the state is older than the newest one.
        """
        newest = self._newest()
        if newest is None or newest.applied_index > self._view.applied_index():
            return None
        now_ns = self._clock.now_ns()
        return now_ns if abs(now_ns - newest.at_ns) <= STEP_NS_MIN else newest.at_ns
