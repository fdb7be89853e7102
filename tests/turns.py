"""Counts the lines of Python that a coroutine or generator runs in one turn, between two pauses.

Unlike time, lines are the same on every machine. Counting calls would not do: a loop over all nodes
may call nothing. What one built-in does, such as copying a table, counts as one line.
"""

import gc
import sys
import types


class Turns:
    """Counts the lines of Python that a coroutine or generator runs between two pauses.

    Pass the coroutine or generator to `counted`. `longest` is the highest count so far.
    """

    def __init__(self):
        self.longest = 0
        self._line_count = 0

    @types.coroutine
    def counted(self, work):
        """Run a coroutine or a generator, passing on its pauses, and count each turn's lines."""
        resume = work.send
        given = None
        while True:
            try:
                awaited = self._take_turn(resume, given)
            except StopIteration as end:
                return end.value
            try:
                given = yield awaited
                resume = work.send
            except BaseException as error:  # noqa: BLE001  a cancellation is for the work
                given = error
                resume = work.throw

    def _take_turn(self, resume, given):
        earlier = sys.gettrace()
        self._line_count = 0
        # A collection would add the lines of other work's finalizers and weak references.
        was_collecting = gc.isenabled()
        gc.disable()
        sys.settrace(self._count)
        try:
            return resume(given)
        finally:
            sys.settrace(earlier)
            if was_collecting:
                gc.enable()
            self.longest = max(self.longest, self._line_count)

    def _count(self, _frame, _event, _argument):
        self._line_count += 1
        return self._count
