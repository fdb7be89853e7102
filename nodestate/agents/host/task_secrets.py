"""Reads the values of a task's `secret` blocks before each start, and masks them in its events.

The values are saved beside the task's other secrets, so that the next agent can run commands in the
task, and can restart the task while no server answers.
"""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec
import structlog

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import interpolate
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.templates.reads import TemplateReads
from nodestate.agents.host.tree import Access, Tree
from nodestate.errors import NodestateError, is_temporary
from nodestate.jobspec.later_fields import secrets_named
from nodestate.languages.templating import Dependency, Variable
from nodestate.model.job import DEFAULT_NAMESPACE, Task, TaskSecret

MASK: Final = "[secret]"
PIECE_LENGTH: Final = 4
"""How many characters in a row a word must share with a secret value to be masked."""

_WORD: Final = re.compile(r"[^\W_]+")

log = structlog.get_logger()


class TaskSecrets:
    """The secrets of one task, in its allocation's `directory`."""

    def __init__(self, directory: Path, task_name: str) -> None:
        self._tree = Tree(directory)
        self._file_name = f".secrets-{sha256(task_name.encode()).hexdigest()[:16]}.json"
        self.values: dict[str, str] = {}
        """The secret values, by the names that jobs use for them: `secret.NAME.KEY`."""

    def load(self) -> None:
        """Load the values that an earlier agent has saved, unless `values` is already filled."""
        with (
            suppress(OSError, msgspec.DecodeError, UnicodeError),
            self._tree.opened(self._tree.beside_secrets(self._file_name)) as descriptor,
            os.fdopen(descriptor, "rb", closefd=False) as file,
        ):
            saved = msgspec.json.decode(file.read(), type=dict[str, str])
            self.values = self.values or saved

    def save(self) -> None:
        path = self._tree.beside_secrets(self._file_name)
        try:
            with self._tree.replacing(path, Access(0o600), is_synced=False) as file:
                file.write(msgspec.json.encode(self.values))
        except OSError as error:
            log.warning("secrets of a task not saved", error=str(error))

    async def read(
        self,
        reads: TemplateReads,
        assignment: Assignment,
        task: Task,
        known: Mapping[str, str],
        note: Callable[[str], None],
    ) -> None:
        """Read all values once a server answers, or raise `LaunchError` and change none."""
        try:
            token = await reads.token(assignment.id, task.name)
        except NodestateError as error:
            raise LaunchError(f"secrets: the task gets no token: {error}") from None
        values: dict[str, str] = {}
        for block in task.secrets or ():
            path = interpolate(block.path, known)
            items = await _items_of(reads, token, block, path, note)
            values |= {f"secret.{block.name}.{key}": items[key] for key in items}
        declared = {block.name for block in task.secrets or ()}
        metas = [one.meta for one in (assignment.job, assignment.group) if one]
        for name, key in secrets_named(
            *metas, task.meta, task.env, task.config, task.artifacts, task.volume_mounts
        ):
            if name in declared and f"secret.{name}.{key}" not in values:
                raise LaunchError(f'secret "{name}": the variable has no item "{key}"')
        self.values = values

    def masked(self, text: str) -> str:
        """Return `text` with the secret values masked, even where they are cut, split or quoted."""
        values = sorted(filter(None, self.values.values()), key=len, reverse=True)
        if not values:
            return text
        whole = " ".join(f"{one} {one!a} {quote(one)}" for one in values).lower()
        words = set(_WORD.findall(whole))

        def mask(found: re.Match[str]) -> str:
            word = found[0].lower()
            ends = range(PIECE_LENGTH, len(word) + 1)
            pieces = (word[end - PIECE_LENGTH : end] for end in ends)
            is_part = word in words or any(one in whole for one in pieces)
            return "\0" if is_part else found[0]

        for one in values:
            text = text if one.isalnum() else text.replace(one, "\0")
        return _WORD.sub(mask, text).replace("\0", MASK)


async def _items_of(
    reads: TemplateReads,
    token: str,
    block: TaskSecret,
    path: str,
    note: Callable[[str], None],
) -> Mapping[str, str]:
    # The servers name the job's own namespace, except in an old version of a job (`Job.strict`).
    namespace = block.named_namespace or DEFAULT_NAMESPACE
    named = f'secret "{block.name}": the variable "{path}" in namespace "{namespace}"'
    is_told = False
    dependency = Dependency("variable", path)
    async with aclosing(reads.watch(token, namespace, dependency)) as answers:
        while True:
            answer = await anext(answers)
            if isinstance(answer, Variable):
                return answer.items
            if not isinstance(answer, NodestateError):
                raise LaunchError(f"{named} does not exist")
            if not is_temporary(answer):
                raise LaunchError(f"{named} cannot be read: {answer}")
            if not is_told:
                note(f"{named} cannot be read yet: no server answers")
                is_told = True
