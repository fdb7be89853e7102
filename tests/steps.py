"""A helper that runs all steps of a generator in one go."""


def finish(work):
    """Run all steps of the generator `work`, and return its result."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value
