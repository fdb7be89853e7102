"""Writes the files that a command is given by name. A name may stand for an open stream.

A file that is the command's standard output is written through that stream. Replacing the file
would leave the program that reads the stream with the old one.
"""

import os
import re
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from nodestate.cli.session import CommandError, Session
from nodestate.cli.terminal import Console
from nodestate.client import files
from nodestate.local.ending import cleaning_up_at_end
from nodestate.system.portable import sync_all

Write = Callable[[bytes], object]

_DESCRIPTOR: Final = re.compile(r"/dev/std(in|out|err)|/(dev|proc/self)/fd/\d+")


def is_stream(console: Console, name: str) -> bool:
    """Say whether `name` stands for a stream that the caller has opened, as `/dev/stderr` does.

    Such a file must not be emptied: the caller may have opened it with `>>`.
    """
    # Containers often link a file's name to a stream. `realpath` would go on to the opened file.
    path = Path(name)
    names = [path, path.parent / path.readlink()] if os.path.islink(path) else [path]  # noqa: PTH114  never raises
    is_descriptor = any(_DESCRIPTOR.fullmatch(os.path.normpath(one)) for one in names)
    return is_descriptor or console.is_output(name)


@contextmanager
def writing_secrets(session: Session, name: str) -> Iterator[Write]:
    """Yield a write function for a file that only its owner may read.

    A regular file is replaced atomically. A stream that has content is refused, since the new
    content could not be read behind the old.
    """
    console, path = session.console, Path(name)
    is_output = console.is_output(name)
    try:
        if is_stream(console, name):
            found = os.fstat(console.output_descriptor) if is_output else path.stat()
            if stat.S_ISREG(found.st_mode) and found.st_size:
                raise CommandError(
                    f"Error writing {name}: it leads to a file that is not empty",
                    hint="to replace a file, give its name, without a redirection",
                )
        opened = _to_output(console) if is_output else files.writing(path)
        with cleaning_up_at_end(), opened as write:
            yield write
    except OSError as error:
        raise CommandError(f"Error writing {name}: {error.strerror}") from error


@contextmanager
def _to_output(console: Console) -> Iterator[Write]:
    # A program that calls `main` may have a stream that takes only text. So the bytes go to the
    # descriptor.
    descriptor = console.output_descriptor
    os.set_blocking(descriptor, True)
    is_regular = stat.S_ISREG(os.fstat(descriptor).st_mode)
    if is_regular:
        # A shell's `>` creates a file that everybody can read.
        with suppress(OSError):  # the file may be another user's
            os.fchmod(descriptor, 0o600)
    with console.sparing_output(), os.fdopen(descriptor, "wb", closefd=False) as output:
        yield output.write
    if is_regular:
        sync_all(descriptor)
