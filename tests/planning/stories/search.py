"""Searches a scene for broken promises: plays every story, shortest first, merging equal worlds.

A story is a tuple of sentences, one for each event. The world comes to rest after each event,
unless the next sentence begins with one of the `RACES`. A story ends at its first broken promise.
"""

import re
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import NamedTuple

from tests.planning.stories.events import ENDINGS, TAKING_TIME, timer
from tests.planning.stories.judge import BrokenPromiseError, Referee, check_rest
from tests.planning.stories.keys import key_of
from tests.planning.stories.world import World

BEFORE_PLAN = "before the plan, "
AFTER_DRAINER = "after the drainer and before the plan, "
BEFORE_COMMIT = "between the plan and its commit, "
RACES = (BEFORE_PLAN, AFTER_DRAINER, BEFORE_COMMIT)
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


class Step(NamedTuple):
    """One event or one race, which is played in a copy of `world`."""

    sentences: tuple[str, ...]
    kinds: tuple[Callable, ...]
    world: World
    act: Callable[[World], object]

    def play(self):
        world = self.world.fork()
        self.act(world)
        return world.rest()


def search(scene, depth, is_played=lambda _story, _step: True):
    """Yield the violations in all stories of up to `depth` events, the shortest first."""
    start = World(scene, Referee())
    check_rest(start)
    keys = {key_of(start)}
    earlier, latest = [], [((), start)]
    for length in range(1, depth + 1):
        reached = []
        for before, step in _continuations(earlier, latest):
            story = before + step.sentences
            if not is_played(story, step):
                continue
            try:
                world = step.play()
                key = key_of(world)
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
            length = 2 if is_race else 1
            steps = _races(world, world.scene.events) if is_race else _events(world)
            world = {one.sentences: one for one in steps}[left[:length]].play()
            check_rest(world)
            left = left[length:]
    except BrokenPromiseError as error:
        promise, seen = error.args
        return world, Violation(scene.name, promise, tuple(story), seen)
    return world, None


def _continuations(earlier, latest):
    """Yield each story so far with each of its next steps.

    A race is two events, so it continues the stories that are shorter by two. But a race of two
    `ENDINGS` counts as one event: it needs two troubles before it, and no search would get there.
    """
    for story, world in latest:
        endings = [kind for kind in world.scene.events if kind in ENDINGS]
        for step in chain(_events(world), _races(world, endings)):
            yield story, step
    for story, world in earlier:
        for step in _races(world, world.scene.events):
            if not set(step.kinds) <= set(ENDINGS):
                yield story, step


def _events(world, kinds=None):
    later = world.fork()
    later.now_ns += STEP_NS
    return [
        Step((text,), (kind,), later, act)
        for kind in (world.scene.events if kinds is None else kinds)
        for text, act in kind(later)
    ]


def _races(world, kinds):
    if not world.scene.has_races:
        return
    firsts = [kind for kind in kinds if kind not in TAKING_TIME]
    seconds = [kind for kind in firsts if kind is not timer]
    for first in _events(world, firsts):
        for race, begun in _windows(first):
            for kind in seconds:
                for text, act in kind(begun):
                    second = (
                        partial(_before_commit, act) if race == BEFORE_COMMIT else act
                    )
                    sentences = (*first.sentences, race + text)
                    yield Step(sentences, (*first.kinds, kind), begun, second)


def _windows(first):
    """Play an event, and yield each moment at which another can overtake the scheduler.

    A drain has nothing to plan until the drainer has taken its first step.
    """
    begun = first.world.fork()
    try:
        first.act(begun)
        if not begun.pending():
            begun.move()
        drained = begun.fork()
        while drained.state.draining_keys and drained.move():
            pass
    except BrokenPromiseError:
        return  # the event's own story reports that
    yield BEFORE_PLAN, begun
    if drained.index > begun.index:
        yield AFTER_DRAINER, drained
    if begun.pending():
        yield BEFORE_COMMIT, begun


def _before_commit(act, world):
    world.evaluate(world.pending()[0], before_commit=partial(act, world))
