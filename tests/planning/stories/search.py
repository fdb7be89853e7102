"""Searches a scene for broken promises: plays every story, shortest first, merging equal worlds.

A story is a tuple of sentences, one for each event. The world comes to rest after each event,
unless the next sentence begins with one of the `RACES`. A story ends at its first broken promise.
"""

import re
from collections import Counter
from functools import partial
from typing import NamedTuple

from tests.planning.stories.events import TAKING_TIME
from tests.planning.stories.judge import BrokenPromiseError, Referee, check_rest
from tests.planning.stories.keys import key_of
from tests.planning.stories.world import World

BEFORE_PLAN = "before the plan, "
BEFORE_COMMIT = "between the plan and its commit, "
RACES = (BEFORE_PLAN, BEFORE_COMMIT)
STEP_NS = 1_000_000


class Violation(NamedTuple):
    scene: str
    promise: str
    story: tuple[str, ...]
    seen: str

    def __str__(self):
        """Return the failure as TOML, from which its story can go into `settled.toml`."""
        story = "".join(f'  "{sentence}",\n' for sentence in self.story)
        return (
            f'[[failure]]\nscene = "{self.scene}"\npromise = "{self.promise}"\n'
            f'story = [\n{story}]\nseen = "{self.seen}"\n'
        )

    def explains(self, other):
        """Say whether `other` breaks the same promise, with all of this story's events in its own.

        The order of the events does not count, nor which node or number they name.
        """
        is_alike = (self.scene, self.promise) == (other.scene, other.promise)
        return is_alike and _kinds(self.story) <= _kinds(other.story)


def _kinds(story):
    parts = (part for sentence in story for part in sentence.split(", "))
    return Counter(re.sub(r"\b[A-C0-9]\b", "", part) for part in parts)


def search(scene, depth):
    """Yield the violations in all stories of up to `depth` events, the shortest first."""
    start = World(scene, Referee())
    check_rest(start)
    keys = {key_of(start)}
    earlier, latest = [], [((), start)]
    for length in range(1, depth + 1):
        reached = []
        for story, world, act in _continuations(earlier, latest):
            try:
                key = key_of(_play(world, act))
                if key in keys:
                    continue
                keys.add(key)
                check_rest(world)
            except BrokenPromiseError as error:
                promise, seen = error.args
                yield Violation(scene.name, promise, story, seen)
            except Exception as error:
                error.add_note(f"{scene.name}: {'; '.join(story)}")
                raise
            else:
                if length < depth:
                    reached.append((story, world))
        earlier, latest = latest, reached


def distinct(violations):
    """Yield the violations that no earlier one explains."""
    explained = []
    for violation in violations:
        if not any(one.explains(violation) for one in explained):
            explained.append(violation)
            yield violation


def replay(scene, story):
    """Play one story; return the world at its end, and its violation or `None`."""
    world = World(scene, Referee())
    left = tuple(story)
    try:
        while left:
            is_race = len(left) > 1 and left[1].startswith(RACES)
            steps = dict(_races(world) if is_race else _events(world))
            length = 2 if is_race else 1
            check_rest(_play(world, steps[left[:length]]))
            left = left[length:]
    except BrokenPromiseError as error:
        promise, seen = error.args
        return world, Violation(scene.name, promise, tuple(story), seen)
    return world, None


def _continuations(earlier, latest):
    """Yield each next story, with a copy of its world and the function that plays its new part.

    A race is two events, so it continues the stories that are shorter by two.
    """
    for stories, steps_of in ((latest, _events), (earlier, _races)):
        for story, world in stories:
            for sentences, act in steps_of(world):
                yield story + sentences, world.fork(), act


def _play(world, act):
    world.now_ns += STEP_NS
    act(world)
    return world.rest()


def _events(world, left_out=()):
    kinds = (kind for kind in world.scene.events if kind not in left_out)
    return [((text,), act) for kind in kinds for text, act in kind(world)]


def _races(world):
    if not world.scene.has_races:
        return
    for sentences, first in _events(world, TAKING_TIME):
        begun = world.fork()
        _begin(first, begun)
        if begun.pending():
            for (text,), second in _events(begun, TAKING_TIME):
                for race in RACES:
                    yield (*sentences, race + text), partial(_race, race, first, second)


def _begin(act, world):
    """Play an event up to its first pending evaluation.

    A drain has nothing to plan until the drainer has taken its first step.
    """
    act(world)
    if not world.pending():
        world.move()


def _race(race, first, second, world):
    _begin(first, world)
    if race == BEFORE_PLAN:
        second(world)
    else:
        world.evaluate(world.pending()[0], before_commit=partial(second, world))
