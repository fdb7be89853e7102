"""Seeded random numbers, and the random order in which a plan visits nodes.

The same state and evaluation must give the same plan on every machine and Python version, so the
generator, SplitMix64, is written out here.
"""

import hashlib
from collections.abc import Iterator, Sequence
from math import gcd
from typing import Final, Protocol

_MASK: Final = 0xFFFF_FFFF_FFFF_FFFF
_STEP: Final = 0x9E37_79B9_7F4A_7C15


class SeededRandom:
    """A seeded pseudo-random number generator."""

    __slots__ = ("_state",)

    def __init__(self, *seed: str | int) -> None:
        text = "\0".join(map(str, seed))
        self._state = int.from_bytes(hashlib.sha256(text.encode()).digest()[:8])

    def below(self, bound: int) -> int:
        """Return a number from 0 up to, and not including, `bound` (at most 2**32).

        The result comes from the generator's high bits, and no number is favoured by more than one
        part in 2**32.
        """
        self._state = (self._state + _STEP) & _MASK
        mixed = self._state
        mixed = (mixed ^ (mixed >> 30)) * 0xBF58_476D_1CE4_E5B9 & _MASK
        mixed = (mixed ^ (mixed >> 27)) * 0x94D0_49BB_1331_11EB & _MASK
        return (mixed ^ (mixed >> 31)) * bound >> 64


class NodeOrder(Protocol):
    """A function that gives the order in which a plan visits nodes, and cohorts of nodes.

    Servers use `shuffled`, except in `nodestate test`, whose runs must all place work alike.
    """

    def __call__[T](self, items: Sequence[T], rng: SeededRandom) -> Iterator[T]:
        """Yield each item once."""


def shuffled[T](items: Sequence[T], rng: SeededRandom) -> Iterator[T]:
    """Yield each item once, from a random start by a random stride; nothing is copied."""
    count = len(items)
    position = stride = 0
    if count > 1:
        position, stride = rng.below(count), 1 + rng.below(count - 1)
        while gcd(stride, count) != 1:
            stride += 1
    for _ in range(count):
        yield items[position]
        position = (position + stride) % count
