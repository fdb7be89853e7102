"""Work that yields after each of its steps."""


def finish(work):
    """Do all steps at once, and return what came of them."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value
