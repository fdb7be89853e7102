"""Pickles that tell when somebody runs them, for everywhere that bytes come in."""

import pickle

SPRUNG = []
"""What was run: nothing, if all is well."""


def spring(by):
    """Take note that a pickle was run."""
    SPRUNG.append(by)
    return by


class Trap:
    """Unpickling it calls `spring`."""

    def __reduce__(self):
        return spring, ("a pickle",)


def pickles():
    """Return the trap in every protocol there is."""
    return [pickle.dumps(Trap(), at) for at in range(pickle.HIGHEST_PROTOCOL + 1)]


def unpickle(data):
    """Run what is a pickle, as the stock package does with all that it reads."""
    return pickle.loads(bytes(data))
