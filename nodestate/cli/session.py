"""The building blocks of a command: `@command` declares it, and a `Session` is one run of it."""

import argparse
import contextlib
import inspect
import re
import ssl
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from nodestate.cli.flags import (
    Flag,
    Flags,
    Program,
    free_text,
    refuse_dash,
    switch,
    under,
)
from nodestate.cli.terminal import Console, point_in_time
from nodestate.cli.times import FORMS, FORMS_AHEAD, is_local, parse_time
from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError, OutcomeUnknownError
from nodestate.formats.texts import FILE_BYTES_MAX, decode_text, read_text, setting_in
from nodestate.model.encoding import encode_json
from nodestate.model.fields import without_empties
from nodestate.model.text import (
    NANOSECONDS,
    format_rfc3339,
    parse_duration_ns,
    quoted,
)
lazy from nodestate.client import DEFAULT_ADDRESS, Client, Query, Retries, environment
lazy from nodestate.languages.templating import answers

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNKNOWN: Final = 3
"""The exit code for a write that may or may not have been applied."""


STANDARD_INPUT: Final = "-"
"""The file name that means standard input."""

MORE_OF_ID: Final = "give more of the id; -verbose shows all of it"
"""The hint for an ambiguous id prefix."""
NAME_NAMESPACE: Final = "-namespace or NODESTATE_NAMESPACE names one namespace"
_FORMATTING: Final = "Error formatting the data"
CLIENT_VARIABLES: Final = {
    "address": "ADDR",
    "token": "TOKEN",
    "region": "REGION",
    "namespace": "NAMESPACE",
    "ca_cert": "CACERT",
    "ca_path": "CAPATH",
    "client_cert": "CLIENT_CERT",
    "client_key": "CLIENT_KEY",
    "tls_server_name": "TLS_SERVER_NAME",
    "tls_skip_verify": "SKIP_VERIFY",
}
"""The environment variable of each connection flag, without its `NODESTATE_` or `NOMAD_` prefix."""


class CommandError(Exception):
    """An error that ends a command with a message and an exit code.

    `hint` suggests a next step. If it is empty, `hints.advice` derives one from the error's cause.
    """

    def __init__(
        self, text: str, exit_code: int = EXIT_FAILED, *, hint: str = ""
    ) -> None:
        super().__init__(text)
        self.exit_code = exit_code
        self.hint = hint


class DeclinedError(Exception):
    """Fails a command without a further message, because the user has not answered yes."""


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """One run of one command: its parsed flags, console, environment, clock and source of ids."""

    console: Console
    environment: Mapping[str, str]
    clock: Clock
    ids: IdSource
    command: str = ""
    args: argparse.Namespace = argparse.Namespace()
    failures: dict[str, NodestateError] = {}
    """The last error from each server address, since the last request that succeeded."""

    def now(self) -> str:
        """Return the current time, formatted to begin a line of output."""
        return point_in_time(self.clock.now_ns())

    @property
    def is_in_all_namespaces(self) -> bool:
        return self.setting("namespace", "NAMESPACE") == "*"

    @property
    def only_reads(self) -> bool:
        return DECLARED[self.command].does == "read"

    def usage_hint(self) -> str:
        return f"For additional help try 'nodestate {self.command} -help'"

    def refuse(self, text: str) -> CommandError:
        """Return an error for invalid usage, with a pointer to `-help`."""
        return CommandError(f"{text}\n{self.usage_hint()}")

    def ask(self, question: str, unanswered: CommandError | None = None) -> str:
        """Prompt the user. Without input, raise `unanswered`, or an error that names `-yes`."""
        answer = self.console.ask(question)
        if answer is None:
            self.console.output("")
            raise unanswered or CommandError(
                "Nobody answered, and nothing was changed: -yes goes on without asking"
            )
        return answer

    def read_text(self, path: str, *, bytes_max: int = FILE_BYTES_MAX) -> str:
        """Read a file, or standard input for `-`. Raises `TextError`."""
        if path == STANDARD_INPUT:
            content = self.console.read_bytes(bytes_max + 1)
            return decode_text(content, "standard input", bytes_max=bytes_max)
        return read_text(Path(path), bytes_max=bytes_max)

    def read_bytes(self, path: str, count_max: int) -> bytes:
        """Read the start of a file, or of standard input for `-`."""
        if path == STANDARD_INPUT:
            return self.console.read_bytes(count_max)
        try:
            with Path(path).open("rb") as file:
                return file.read(count_max)
        except OSError as error:
            raise CommandError(f"{path}: cannot be read: {error.strerror}") from error

    def with_args(self, **values: object) -> Session:
        """Return a copy in which these flags have other values."""
        args = argparse.Namespace()
        vars(args).update(vars(self.args), **values)  # a flag may be called `self`
        return msgspec.structs.replace(self, args=args)

    def client(self, cluster_id: str = "") -> Client:
        """Return a client for the servers that flags or environment name.

        Each server is tried once, so that an interactive user sees errors quickly.
        """
        with error_prefix("Error initializing client"):
            is_https = "https://" in self.setting("address", "ADDR").lower()
            return Client.from_environment(
                self._variables(),
                retries=Retries(
                    rounds=1,
                    rate_limit_wait_s=getattr(self.args, "rate_limit_wait_s", 0.0),
                ),
                accept_gzip=True,
                tls=self.tls() if is_https else None,
                on_warning=self._warn,
                on_attempt=self._note_attempt,
                stale=getattr(self.args, "reads_stale", False),
                reason=getattr(self.args, "history_reason", None) or "",
                past=self._past(),
                cluster_id=cluster_id,
            )

    def _warn(self, text: str) -> None:
        line = f"Warning: {text}"
        if self.command in DECLARED and DECLARED[self.command].writes_log:
            line = f"{line} (at {self.now()})"
        # A request must not fail because its warning cannot be written, as on a full disk.
        with contextlib.suppress(OSError):
            self.console.error(line)

    def _past(self) -> Query:
        """Return the query for the past state that `-at` or `-at-index` asks for.

        The time of `-at` is printed in UTC, so that the user sees how it was understood.
        """
        moment = moment_flag(self, "at")
        if moment is not None and getattr(self.args, "watch", False):
            raise self.refuse(
                "-watch cannot be used with -at or -at-index, because the past does not change"
            )
        if not isinstance(moment, str):
            return Query(at_index=moment)
        self.console.error(f"As of {moment[:19]}Z")
        return Query(at=moment)

    def _note_attempt(self, address: str, error: NodestateError | None) -> None:
        if error is None:
            self.failures.clear()
        else:
            self.failures[address] = error

    def wrote_json(
        self, answer: object, shape: Literal["", "map", "newest first"] = ""
    ) -> bool:
        """Print the answer if `-json` or a template was given, and return whether it was printed.

        A template must see the answer as Nomad's Go client would return it. `shape` says if that is
        a map, or a list that the Go client sorts with the newest record first.
        """
        if self.args.json:
            # Reads are printed as the server sent them.
            body = getattr(answer, "body", None) or encode_json(without_empties(answer))
            if self.has_template:
                self._render(body, shape)
            else:
                self.console.output(as_json(body))
        return bool(self.args.json)

    @property
    def has_template(self) -> bool:
        return bool(getattr(self.args, "template", None))

    def check_template(self) -> None:
        """Parse the template of `-t`, so that a bad one fails before any request is sent.

        This also sets `args.json`, so that the command treats a template like `-json`.
        """
        if self.args.json:
            raise CommandError("Both json and template formatting are not allowed")
        with error_prefix(_FORMATTING):
            self.args.template = answers.parse_for_answers(self.args.template)
        self.args.json = True

    def _render(self, body: bytes, shape: str) -> None:
        doing = _FORMATTING if self.only_reads else f"{_FORMATTING} after the write"
        with error_prefix(doing):
            text = answers.render_answer(self.args.template, body, shape)
        self.console.exactly(text, end="\n")

    def tls(self) -> ssl.SSLContext:
        ca_der = getattr(self.args, "ca_der", None)
        return environment.tls_context(self._variables(), ca_der)

    def _variables(self) -> dict[str, str]:
        """Return a copy of the environment in which each connection flag overrides its variable."""
        variables = dict(self.environment)
        for flag, name in CLIENT_VARIABLES.items():
            value = getattr(self.args, flag, None)
            if value is None or value is False:
                continue
            variables[f"NODESTATE_{name}"] = "true" if value is True else str(value)
            # An empty flag means "none", and must not fall back to the shell's token.
            variables.pop(f"NOMAD_{name}", None)
        return variables

    def setting(self, flag: str, variable: str, default: str = "") -> str:
        """Return a flag's value, or else that of `NODESTATE_<variable>` or `NOMAD_<variable>`."""
        given: str | None = getattr(self.args, flag, None)
        if given is None:
            given = setting_in(self.environment, variable)
        return given or default

    def refuse_contradiction(self, flag: str, value: str, source: str) -> None:
        """Raise if the flag was given, and `source`, such as "the file", has another value for it.

        An environment variable is only a default, and contradicts nothing.
        """
        given: str = getattr(self.args, flag, None) or value
        includes_all = (flag, given) == ("namespace", "*")
        if given != value and not includes_all:
            raise self.refuse(
                f"-{flag} is {quoted(given)}, but {source} has {quoted(value)}: remove one of them"
            )


def duration_flag(session: Session, flag: str) -> int:
    """Return the nanoseconds of a flag that takes a positive duration; 0 if it is not given."""
    text = getattr(session.args, flag.replace("-", "_"))
    if text is None:
        return 0
    try:
        value_ns = parse_duration_ns(text)
    except ValueError as error:
        raise session.refuse(f'Failed to parse -{flag} "{text}": {error}') from error
    if value_ns <= 0:
        raise session.refuse(f"-{flag} must be a positive duration")
    return value_ns


def time_flag(session: Session, flag: str, *, is_ahead: bool = False) -> int | None:
    """Return the time that a flag names, in Unix nanoseconds; `None` if it is not given.

    Commands print times in UTC, so a time that is read in another zone is pointed out.
    """
    text = getattr(session.args, flag, None)
    if text is None:
        return None
    try:
        at_ns = parse_time(text, session.clock.now_ns(), is_ahead=is_ahead)
    except (ValueError, OverflowError) as error:
        forms = FORMS_AHEAD if is_ahead else FORMS
        raise session.refuse(
            f'-{flag} "{text}" is not a time: give one such as {forms}'
        ) from error
    local = datetime.fromtimestamp(at_ns // NANOSECONDS).astimezone()
    if is_local(text) and local.utcoffset():
        in_utc = format_rfc3339(at_ns)
        session.console.error(
            f'-{flag} "{text}" is local time ({local.tzname()}), which is {in_utc}; '
            f'"{text.strip()} UTC" is in the zone of the output'
        )
        setattr(session.args, flag, in_utc)  # so the note is printed only once
    return at_ns


def rfc3339_flag(session: Session, flag: str) -> str:
    """Return the past time that a flag names, as servers take it; "" if it is not given."""
    return format_rfc3339(time_flag(session, flag) or 0) or ""


def moment_flag(session: Session, flag: str) -> str | int | None:
    """Return the time given by `-<flag>`, or the index given by `-<flag>-index`; else `None`."""
    at = rfc3339_flag(session, flag)
    index: int | None = getattr(session.args, f"{flag}_index", None)
    if at and index is not None:
        raise session.refuse(f"-{flag} and -{flag}-index are mutually exclusive")
    return at or index


# Commands

Outcome = Coroutine[Any, Any, int | None] | int | None
_COUNTS: Final = {
    (0, 0): "no arguments",
    (0, 1): "either no arguments or one:",
    (1, 1): "one argument:",
    (1, 2): "one or two arguments:",
    (2, 2): "two arguments:",
}
"""How Nomad's errors word a command's number of arguments, by the minimum and the maximum."""
_STALE: Final = switch("stale", "answer even without a leader", stored_as="reads_stale")
_REASON: Final = free_text("m", "why, for the history", stored_as="history_reason")
_TEMPLATE: Final = Flag(
    "t",
    "<template>",
    "format with a Go template",
    stored_as="template",
    may_be_empty=True,
)
_PAST: Final = (
    Flag("at", "<time>", "as it was then: 2h, 14:00, 'yesterday 14:00'"),
    Flag("at-index", "<index>", "as it was at this index", kind=int),
)
DECLARED: Final[dict[str, Command]] = {}
"""The commands that have been imported so far, by name."""


@dataclass
class Command:
    """The declaration of a command. Under the name `command`, it decorates the command's function.

    The function's docstring is the synopsis, which `-help` prints as it is written. Lists of
    commands show only its first line, the summary.

    The function's first parameter is the `Session`; in an `async` function, a second one named
    `client` gets an open client. The others are the arguments: `node_pool: str` is `<node-pool>`, a
    default makes it optional, `*node` takes any number, and `Annotated[str, "<file>|-"]` says how
    the help shows it. The function returns an exit code, or `None` for `EXIT_OK`.
    """

    words: str
    example: str = ""
    """The flags and arguments that follow the command's name in the help's example."""
    _: KW_ONLY
    does: Literal["read", "write", "destroy"]
    """The command's effect, which decides when it is suggested for a mistyped command: a read
    always, a write only if its noun was typed, and a command that destroys only if its verb was
    typed too."""
    asks: Literal["state", "server", "nobody"] = "state"
    """Who answers the command: the replicated "state", a "server" (by itself, or by passing the
    request on to an agent), or "nobody". Only with "state" does a read get the flag `-stale`, and a
    write the flag `-m`."""
    error_prefix: str = "Error"
    """The prefix of the error message if the command raises a `NodestateError`."""
    json: bool = False
    """Whether the command takes `-json`, which `Session.wrote_json` handles."""
    template: bool = False
    """Whether the command takes `-json` and `-t`, which `Session.wrote_json` handles."""
    past: bool = False
    """Whether the command takes `-at` and `-at-index`, to read a past state."""
    flags: Sequence[Flag] = ()
    """The command's own flags. Their values are in `Session.args`."""
    program: Program = ""
    """If the command runs another program: where it takes that program's command line."""
    writes_log: bool = False
    """Whether the command's lines have timestamps, as in a log. The client's warnings then get a
    timestamp too, but at their end: a script finds any warning by its beginning, `Warning:`."""
    takes: str = ""
    """The text after "This command takes" in the error for a wrong number of arguments. If empty,
    it is derived from the function's parameters."""
    lists: str = ""
    """The first words of the commands whose records this command lists, such as "job". The hints of
    those commands name this one, for finding an id or checking an unknown outcome."""
    error_code: int | None = None
    """If set, the exit code for every error, including a wrong flag."""
    before_client: Callable[[Session], None] = lambda _: None

    def __call__[Function: Callable[..., Outcome]](
        self, function: Function
    ) -> Function:
        self._function: Callable[..., Any] = function
        self.whole_example = f"nodestate {self.words} {self.example}".rstrip()
        self.synopsis = inspect.getdoc(function) or ""
        self.summary = self.synopsis.partition("\n")[0]
        _, *parameters = inspect.signature(function).parameters.values()
        self._arguments = [one for one in parameters if one.name != "client"]
        self._places = " ".join(map(_place, self._arguments))
        self._wants_client = parameters != self._arguments
        DECLARED[self.words] = self
        return function

    @property
    def takes_stale(self) -> bool:
        return self.asks == "state" and self.does == "read"

    def parser(self) -> Flags:
        """Return all the command's flags: its own, and those that follow from its kind."""
        flags = [] if self.asks == "nobody" else connection_flags()
        if self.json or self.template:
            flags.append(switch("json", "write the server's answer"))
        if self.template:
            flags.append(_TEMPLATE)
        flags += self.flags
        if self.takes_stale:
            flags.append(_STALE)
        elif self.asks == "state" and all(one.name != "m" for one in flags):
            flags.append(_REASON)
        if self.past:
            flags += _PAST
        return Flags(
            self.words,
            flags,
            self._places,
            synopsis=self.synopsis,
            example=self.whole_example,
            program=self.program,
        )

    def run(self, session: Session) -> Outcome:
        """Check the number of arguments, and call the function with them."""
        given = session.args.arguments
        try:
            inspect.Signature(self._arguments).bind(*given)
        except TypeError:
            raise session.refuse(f"This command takes {self._takes()}") from None
        for place, value in zip(map(_place, self._arguments), given, strict=False):
            refuse_dash(place.strip("[]"), place, value)
        if session.has_template:
            session.check_template()
        if inspect.iscoroutinefunction(self._function):
            return self._run_async(session, given)
        try:
            with error_prefix(self.error_prefix):
                code: int | None = self._function(session, *given)
        except DeclinedError:
            return EXIT_FAILED
        return code

    async def _run_async(self, session: Session, given: Sequence[str]) -> Any:
        try:
            with error_prefix(self.error_prefix):
                if not self._wants_client:
                    return await self._function(session, *given)
                self.before_client(session)
                async with session.client() as client:
                    return await self._function(session, client, *given)
        except DeclinedError:
            return EXIT_FAILED

    def _takes(self) -> str:
        if self.takes:
            return self.takes
        places = self._places
        if len(self._arguments) == 1:  # show only its first form, without brackets
            places = re.sub(r"[][]|\|[^>]*", "", places)
        fewest = sum(one.default is one.empty for one in self._arguments)
        return f"{_COUNTS.get((fewest, len(self._arguments)), '')} {places}".strip()


command: Final = Command


def _place(parameter: inspect.Parameter) -> str:
    """Return an argument as the help shows it."""
    if shown := getattr(parameter.annotation, "__metadata__", None):
        return str(shown[0])
    is_text = parameter.annotation in {str, str | None, parameter.empty}
    assert is_text, f"the argument {parameter.name} arrives as a text"
    place = f"<{parameter.name.rstrip('_').replace('_', '-')}>"
    if parameter.kind is parameter.VAR_POSITIONAL:
        return f"{place}..."
    return place if parameter.default is parameter.empty else f"[{place}]"


def connection_flags() -> list[Flag]:
    """Return the flags of every command that talks to a server."""
    return under(
        "which server is asked, and how",
        Flag(
            "address",
            "<url>",
            "server to ask, or several with commas between: the first that answers; "
            f"else NODESTATE_ADDR, NOMAD_ADDR, {DEFAULT_ADDRESS}",
        ),
        Flag(
            "token",
            "<secret>",
            "token, or none if empty; else NODESTATE_TOKEN, NOMAD_TOKEN",
            may_be_empty=True,
        ),
        Flag("region", "<name>", "region to ask for"),
        Flag(
            "namespace", "<name>", "namespace of jobs and their allocations; * for all"
        ),
        Flag("ca-cert", "<file>", "with https: CA of the server; else NOMAD_CACERT"),
        Flag("ca-path", "<dir>", "directory with CAs; else NOMAD_CAPATH"),
        Flag("client-cert", "<file>", "certificate to show; else NOMAD_CLIENT_CERT"),
        Flag("client-key", "<file>", "key of that certificate; else NOMAD_CLIENT_KEY"),
        Flag(
            "tls-server-name",
            "<name>",
            "name in the server's certificate; else NOMAD_TLS_SERVER_NAME",
            may_be_empty=True,
        ),
        switch("tls-skip-verify", "do not verify the server; else NOMAD_SKIP_VERIFY"),
        switch("no-color", "write without colour; else NO_COLOR"),
    )


@contextlib.contextmanager
def error_prefix(doing: str) -> Iterator[None]:
    """Turn a `NodestateError` into a `CommandError` prefixed with `doing`."""
    try:
        yield
    except NodestateError as error:
        is_unknown = isinstance(error, OutcomeUnknownError)
        code = EXIT_UNKNOWN if is_unknown else EXIT_FAILED
        raise CommandError(f"{doing}: {error}", code) from error


def as_json(body: bytes) -> str:
    """Indent JSON by four spaces, as Nomad does."""
    return msgspec.json.format(body, indent=4).decode()
