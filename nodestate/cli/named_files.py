"""Files that a command is given by name, where `-` is a file's name too, as in Nomad.

A file that is the command's standard output is written through that stream. Replacing the file
would leave the program that reads the stream with the old one.
"""

import io
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodestate.cli.session import STANDARD_INPUT, CommandError, Session
from nodestate.cli.streams import WaitingFile
from nodestate.cli.terminal import Console
from nodestate.client import files
from nodestate.local.ending import cleaning_up_at_end
from nodestate.portable import sync_all

Write = Callable[[bytes], object]


def warn_of_written_dash(
    session: Session, *names: str | None, takes_output: bool = False
) -> None:
    """Warn if one of the files that the command writes is named `-`.

    `takes_output` says that the command can write those files to standard output.
    """
    advice = "; for a pipe, name /dev/stdout" if takes_output else ""
    if STANDARD_INPUT in names and not session.console.is_output(Path(STANDARD_INPUT)):
        session.console.error(
            f'Warning: nothing goes to standard output: "-" is the name of a file{advice}'
        )


def warn_of_read_dash(session: Session, *names: str | None) -> None:
    """Warn if one of the files that the command reads is named `-`, and exists."""
    if STANDARD_INPUT in names and os.path.lexists(STANDARD_INPUT):
        session.console.error(
            'Warning: reading the file named "-", and not standard input'
        )


@contextmanager
def writing_secrets(session: Session, path: Path) -> Iterator[Write]:
    """Yield a write function for a file that only its owner may read.

    A regular file is replaced atomically, unless it is standard output.
    """
    console = session.console
    opened = _to_output(console) if console.is_output(path) else files.writing(path)
    try:
        with cleaning_up_at_end(), opened as write:
            yield write
    except OSError as error:
        raise CommandError(f"Error writing {path}: {error.strerror}") from error


@contextmanager
def _to_output(console: Console) -> Iterator[Write]:
    descriptor = console.output_descriptor
    before = os.fstat(descriptor)
    is_regular = stat.S_ISREG(before.st_mode)
    # A program that calls `main` may have a stream that takes only text, or drops what a full pipe
    # refuses. So the bytes go to the descriptor.
    file = WaitingFile(descriptor, "w", closefd=False)
    with console.sparing_output(), io.BufferedWriter(file) as output:
        if is_regular:
            # A shell's `>` creates a file that everybody can read.
            with suppress(OSError):  # the file may be another user's
                os.fchmod(descriptor, 0o600)
        if is_regular and before.st_size:
            # After a shell's `>>`, the file may hold the last backup. A snapshot behind that one
            # could not be read, so the old content goes, but only once the new content is whole.
            with tempfile.TemporaryFile() as whole:
                yield whole.write
                whole.seek(0)  # flushes, which fails if the temporary folder is full
                output.truncate(0)
                output.seek(0)
                shutil.copyfileobj(whole, output)
        else:
            yield output.write
    if is_regular:
        sync_all(descriptor)
