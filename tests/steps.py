"""Runs a generator that does its work in steps to its end, in one go."""


def finish(work):
    """Run all steps of the generator `work`, and return its result."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value
