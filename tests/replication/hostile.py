"""Pickles that record being loaded, for testing that no input of a server is ever unpickled."""

import pickle

SPRUNG = []
"""One item for each of these pickles that was loaded; empty if all is well."""


def spring(by):
    """Take note that a pickle was run."""
    SPRUNG.append(by)
    return by


class Trap:
    """An object that calls `spring` when it is unpickled."""

    def __reduce__(self):
        return spring, ("a pickle",)


def pickles():
    """Return a pickled `Trap` for each pickle protocol."""
    return [pickle.dumps(Trap(), at) for at in range(pickle.HIGHEST_PROTOCOL + 1)]


def unpickle(data):
    """Unpickle the bytes, as stock PySyncObj does with all that it reads."""
    return pickle.loads(bytes(data))
