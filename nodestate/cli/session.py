"""What commands share: flag parsing, the `Session`, `@command`, and hints for errors."""

import argparse
import contextlib
import difflib
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

import msgspec
from typing_extensions import override

from nodestate.cli.terminal import Console, point_in_time
from nodestate.cli.times import FORMS, FORMS_AHEAD, is_local, parse_time
from nodestate.client_tls import client_context
from nodestate.clock import Clock, IdSource
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from nodestate.model.encoding import encode_json
from nodestate.model.text import NANOSECONDS, format_rfc3339
from nodestate.texts import FILE_BYTES_MAX, read_text

# Go-style flags: one dash or two, `-flag value` or `-flag=value`. Arguments are
# normalised before argparse sees them, because it reads `-mesage=x` as `-m esage=x` and
# has no `-switch=false`.

TRUE_WORDS: Final = frozenset({"1", "t", "T", "TRUE", "true", "True"})
FALSE_WORDS: Final = frozenset({"0", "f", "F", "FALSE", "false", "False"})
_BOOLEANS: Final = TRUE_WORDS | FALSE_WORDS
_HELP: Final = frozenset({"h", "help"})


class UsageError(Exception):
    """Invalid command-line arguments."""


class HelpWantedError(Exception):
    """`-help` was given."""


class _Parser(argparse.ArgumentParser):
    """Raises instead of leaving the process."""

    @override
    def error(self, message: str) -> NoReturn:
        raise UsageError(message)


class Flags:
    """The flags and arguments of one command."""

    def __init__(self, command: str, synopsis: str, example: str) -> None:
        self._parser = _Parser(
            prog=f"nodestate {command}",
            usage=f"nodestate {command} [options]",
            description=synopsis,
            epilog=f"example:\n  {example}",
            formatter_class=argparse.RawDescriptionHelpFormatter,
            add_help=False,
            allow_abbrev=False,
        )
        self._group: argparse._ActionsContainer = self._parser
        self._switches: set[str] = set()
        self._booleans: set[str] = set()
        self._valued: dict[str, str] = {}
        self._texts: dict[str, str] = {}
        self._takes_program = False
        self._read_file: Callable[[str], list[str]] | None = None
        self._ends_at_argument = False
        self.places = ""
        self.kinds: dict[str, Callable[..., Any]] = {}
        """What each flag holds: `bool`, `dict` for pairs, `list` for texts, or its `kind`."""

    @contextlib.contextmanager
    def group(self, title: str) -> Iterator[None]:
        """List the flags declared inside this context under their own heading."""
        self._group = self._parser.add_argument_group(title)
        yield
        self._group = self._parser

    def switch(self, name: str, text: str) -> None:
        """Declare a flag that is on or off, and off unless given."""
        self._switches.add(name)
        self.kinds[name] = bool
        self._texts[name] = text
        self._group.add_argument(f"-{name}", action="store_true", help=text)

    def boolean(self, name: str, text: str) -> None:
        """Declare a flag that is on, off with `=false`, and `None` unless given."""
        self._booleans.add(name)
        self.kinds[name] = bool
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}", metavar="<bool>", type=TRUE_WORDS.__contains__, help=text
        )

    def value(
        self,
        name: str,
        metavar: str,
        text: str,
        *,
        default: Any = None,
        kind: Callable[[str], Any] = str,
        stored_as: str | None = None,
    ) -> None:
        """Declare a flag with a value; a metavar like `<a|b>` lists its completions."""
        if default and isinstance(default, str | int | float):
            text = f"{text} (default {default})"
        self._valued[name] = metavar
        self.kinds[name] = kind
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}",
            metavar=metavar,
            type=kind,
            default=default,
            help=text,
            dest=stored_as,
        )

    def choice(self, name: str, words: Sequence[str], text: str) -> None:
        """Declare a flag whose value is one of some words, and `None` unless given."""

        def chosen(word: str) -> str:
            if word not in words:
                raise UsageError(f'-{name} is one of {", ".join(words)}, not "{word}"')
            return word

        self.value(name, f"<{'|'.join(words)}>", text, kind=chosen)

    def pairs(self, name: str, text: str) -> None:
        """Declare a flag with `key=value` that may be given many times."""
        self._valued[name] = "<key>=<value>"
        self.kinds[name] = dict
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}",
            metavar="<key>=<value>",
            type=_pair,
            action="append",
            default=[],
            help=text,
        )

    def texts(self, name: str, text: str) -> None:
        """Declare a flag with a value that may be given many times."""
        self._valued[name] = "<value>"
        self.kinds[name] = list
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}", metavar="<value>", action="append", default=[], help=text
        )

    def config(self, text: str, read: Callable[[str], list[str]]) -> None:
        """Declare `-config`; `read` turns its file into flags, which come before the others."""
        self.value("config", "<file>", text)
        self._read_file = read

    def program(self) -> None:
        """Collect the words behind `--` in `args.program`, apart from the arguments."""
        self._takes_program = True

    def end_at_first_argument(self) -> None:
        """Take no flags after the first argument: those belong to another program."""
        self._ends_at_argument = True

    def arguments(self, metavar: str) -> None:
        """Collect positional arguments in `args.arguments`."""
        self.places = metavar
        self._parser.usage = f"{self._parser.usage} {metavar}".rstrip()
        self._parser.usage += " -- <command>..." * self._takes_program
        self._parser.add_argument("arguments", nargs="*", help=argparse.SUPPRESS)

    def help(self) -> str:
        return self._parser.format_help().rstrip("\n")

    def described(self) -> list[tuple[str, str, str]]:
        """Return name, metavar and help text of each flag."""
        return [
            (name, self._valued.get(name, ""), text)
            for name, text in self._texts.items()
        ]

    def value_wanted(self, arguments: Sequence[str]) -> str | None:
        """Return the last flag's metavar, if that flag still needs its value."""
        wanted: str | None = None
        for word in arguments:
            # A flag's value may itself start with a dash.
            is_flag = wanted is None and word.startswith("-")
            name = word.removeprefix("-").removeprefix("-")
            wanted = self._valued.get(name) if is_flag else None
        return wanted

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Return the values by name; raises `UsageError`, `HelpWantedError`."""
        if not self._takes_program:
            args = self._parser.parse_args(self._normalize(arguments))
            if self._read_file is None or args.config is None:
                return args
            arguments = [*self._read_file(args.config), *arguments]
            return self._parser.parse_args(self._normalize(arguments))
        end = [*arguments, "--"].index("--")
        args = self._parser.parse_args(self._normalize(arguments[:end]))
        args.program = arguments[end + 1 :]
        return args

    def _normalize(self, arguments: Sequence[str]) -> list[str]:
        """Normalise to `-name` or `-name=value`, then `--` and the positionals."""
        flags: list[str] = []
        rest: list[str] = []
        remaining = list(arguments)
        while remaining:
            word = remaining.pop(0)
            if word == "--":
                rest += remaining
                break
            if word == "-" or not word.startswith("-"):
                rest.append(word)
                if self._ends_at_argument:
                    rest += remaining[remaining[:1] == ["--"] :]
                    break
                continue
            name, has_value, value = (
                word.removeprefix("-").removeprefix("-").partition("=")
            )
            if name in self._switches:
                is_on = self._is_on(name, value) if has_value else True
                flags = [flag for flag in flags if flag != f"-{name}"]
                flags += [f"-{name}"] if is_on else []
            elif name in self._booleans:
                said = value if has_value else self._take_boolean(remaining)
                flags.append(
                    f"-{name}={'true' if self._is_on(name, said) else 'false'}"
                )
            elif name in self._valued:
                if not has_value:
                    value = remaining.pop(0) if remaining else "--"
                if value == "--":  # argparse would lose it
                    raise UsageError(f"flag needs an argument: -{name}")
                flags.append(f"-{name}={value}")
            elif name in _HELP:
                raise HelpWantedError
            else:
                raise UsageError(
                    f"flag provided but not defined: -{name}{self._similar(name)}"
                )
        return [*flags, "--", *rest] if rest else flags

    def _take_boolean(self, remaining: list[str]) -> str:
        """Consume a following true/false, unless it could be a positional."""
        if not self.places and remaining and remaining[0] in _BOOLEANS:
            return remaining.pop(0)
        return "true"

    def _similar(self, name: str) -> str:
        similar = difflib.get_close_matches(name, self._texts, n=1)
        return f"; did you mean -{similar[0]}?" if similar else ""

    def _is_on(self, name: str, value: str) -> bool:
        if value in TRUE_WORDS:
            return True
        if value in FALSE_WORDS:
            return False
        raise UsageError(f'invalid boolean value "{value}" for -{name}')


def _pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    return key, value


# Sessions and commands

if TYPE_CHECKING:
    from nodestate.client import Client, Query

T = TypeVar("T")

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNKNOWN: Final = 3
"""A write may or may not have been applied."""


STANDARD_INPUT: Final = "-"
"""The file name that means standard input."""

MORE_OF_ID: Final = "give more of the id; -verbose shows all of it"
"""The hint for an ambiguous id prefix."""
_BAD_FILTER: Final = "failed to read filter expression: "
NAME_NAMESPACE: Final = "-namespace or NODESTATE_NAMESPACE names one namespace"


class CommandError(Exception):
    """Ends a command with a message and an exit code.

    `hint` suggests a next step; without one, `advice` derives it from the cause.
    """

    def __init__(
        self, text: str, exit_code: int = EXIT_FAILED, *, hint: str = ""
    ) -> None:
        super().__init__(text)
        self.exit_code = exit_code
        self.hint = hint


class Session(msgspec.Struct, frozen=True, kw_only=True):
    """One run of one command."""

    console: Console
    environment: Mapping[str, str]
    clock: Clock
    ids: IdSource
    command: str = ""
    args: argparse.Namespace = argparse.Namespace()
    failures: dict[str, NodestateError] = {}
    """What each address has said since the last request that succeeded."""

    def now(self) -> str:
        """Return the timestamp that starts a monitor's line."""
        return point_in_time(self.clock.now_ns())

    @property
    def is_in_all_namespaces(self) -> bool:
        return self.setting("namespace", "NAMESPACE") == "*"

    def usage_hint(self) -> str:
        return f"For additional help try 'nodestate {self.command} -help'"

    def refuse(self, text: str) -> CommandError:
        """Return an error for invalid usage, with a pointer to `-help`."""
        return CommandError(f"{text}\n{self.usage_hint()}")

    def one_argument(self, name: str) -> str:
        if len(self.args.arguments) != 1:
            raise self.refuse(f"This command takes one argument: <{name}>")
        return str(self.args.arguments[0])

    def ask(self, question: str) -> str:
        """Prompt the user; fail the command if there is no input."""
        answer = self.console.ask(question)
        if answer is None:
            self.console.output("")
            raise CommandError(
                "Nobody answered, and nothing was changed: -yes goes on without asking"
            )
        return answer

    def read_text(self, path: str, *, bytes_max: int = FILE_BYTES_MAX) -> str:
        """Read a file, or standard input for `-`. Raises `TextError`."""
        if path == STANDARD_INPUT:
            return self.console.read_all(bytes_max=bytes_max)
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

    def client(self) -> "Client":
        """Return a client for the servers that flags or environment name.

        Each server is tried once, so that an interactive user sees errors quickly.
        """
        from nodestate import client  # noqa: PLC0415  large, and not every command asks

        address = self.setting("address", "ADDR", client.DEFAULT_ADDRESS)
        with failing("Error initializing client"):
            return client.Client(
                address,
                token=self.setting("token", "TOKEN"),
                region=self.setting("region", "REGION"),
                namespace=self.setting("namespace", "NAMESPACE"),
                retries=client.ONCE,
                accept_gzip=True,
                tls=self.tls() if "https://" in address.lower() else None,
                tls_server_name=self.setting("tls_server_name", "TLS_SERVER_NAME"),
                on_warning=lambda text: self.console.error(f"Warning: {text}"),
                on_attempt=self._note_attempt,
                stale=getattr(self.args, "stale", False) and is_read(self.command),
                reason=getattr(self.args, "history_reason", None) or "",
                past=self._past(),
            )

    def _past(self) -> "Query":
        """Return the moment of `-at` or `-at-index`, and say how a time was understood."""
        from nodestate.client import Query  # noqa: PLC0415  as above

        moment = moment_flag(self, "at") if self.command in _WITH_PAST else None
        if moment is not None and getattr(self.args, "watch", False):
            raise self.refuse("The past does not change: -watch cannot follow it")
        if not isinstance(moment, str):
            return Query(at_index=moment)
        self.console.error(f"As of {moment[:19]}Z")
        return Query(at=moment)

    def _note_attempt(self, address: str, error: NodestateError | None) -> None:
        if error is None:
            self.failures.clear()
        else:
            self.failures[address] = error

    def explain(self, error: CommandError) -> tuple[str, str]:
        """Return an error's text and hint; of several addresses, by the most telling one."""
        text, cause = str(error), error.__cause__
        said = {address: str(one) for address, one in self.failures.items()}
        if len(said) > 1 and str(cause) in said.values():
            answers = (
                one for one in self.failures.values() if isinstance(one, ResponseError)
            )
            if isinstance(cause, UnreachableError):
                telling = next(answers, cause)
                text, cause = text.replace(str(cause), str(telling)), telling
            text += "".join(f"\n  {address}: {one}" for address, one in said.items())
        if isinstance(cause, ResponseError) and _BAD_FILTER in cause.text:
            text = f"Invalid filter: {cause.text.partition(_BAD_FILTER)[2]}"
        hint = error.hint or advice(cause, self.command)
        if isinstance(cause, NodestateError) and any(
            "/ui/" in f"{address.partition('//')[2] or address}/".replace("#", "/")
            for address in self.setting("address", "ADDR").split(",")
        ):
            hint = PAGE_ADDRESS
        return text, hint

    async def asked(self, doing: str, ask: Callable[["Client"], Awaitable[T]]) -> T:
        """Make one request; `doing` is the prefix of its error message."""
        async with self.client() as client:
            with failing(doing):
                return await ask(client)

    def wrote_json(self, answer: object) -> bool:
        """With `-json`, print the answer and return true."""
        if self.args.json:
            # Reads are printed as the server sent them.
            body = getattr(answer, "body", None) or encode_json(answer)
            self.console.output(as_json(body))
        return bool(self.args.json)

    def tls(self) -> ssl.SSLContext:
        return client_context(
            ca_cert=self.setting("ca_cert", "CACERT"),
            ca_path=self.setting("ca_path", "CAPATH"),
            client_cert=self.setting("client_cert", "CLIENT_CERT"),
            client_key=self.setting("client_key", "CLIENT_KEY"),
            skip_verify=self._is_set("tls_skip_verify", "SKIP_VERIFY"),
        )

    def _is_set(self, flag: str, variable: str) -> bool:
        """Read a switch from its flag or its environment variable."""
        is_given = bool(getattr(self.args, flag, False))
        return is_given or self.setting("", variable) in TRUE_WORDS

    def setting(self, flag: str, variable: str, default: str = "") -> str:
        """Prefer the flag, then our own variable, then Nomad's."""
        return (
            getattr(self.args, flag, "")
            or self.environment.get(f"NODESTATE_{variable}")
            or self.environment.get(f"NOMAD_{variable}")
            or default
        )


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
        raise session.refuse(f'-{flag} "{text}" is no time, such as {forms}') from error
    local = datetime.fromtimestamp(at_ns // NANOSECONDS).astimezone()
    if is_local(text) and local.utcoffset():
        in_utc = format_rfc3339(at_ns)
        session.console.error(
            f'-{flag} "{text}" is local time ({local.tzname()}), which is {in_utc}; '
            f'"{text.strip()} UTC" is in the zone of the output'
        )
        setattr(session.args, flag, in_utc)  # to say so only once
    return at_ns


def rfc3339_flag(session: Session, flag: str) -> str:
    """Return the past time that a flag names, as servers take it; "" if it is not given."""
    return format_rfc3339(time_flag(session, flag) or 0) or ""


def moment_flag(session: Session, flag: str) -> str | int | None:
    """Return the time of `-flag` or the index of `-flag-index`; `None` without both."""
    at = rfc3339_flag(session, flag)
    index: int | None = getattr(session.args, f"{flag}_index", None)
    if at and index is not None:
        raise session.refuse(f"-{flag} and -{flag}-index are mutually exclusive")
    return at or index


Run = Callable[[Session], Coroutine[Any, Any, int | None] | int | None]


_READ_VERBS: Final = frozenset(
    {"status", "list", "info", "inspect", "history", "get", "get-config"}
    | {"allocs", "nodes", "jobs", "diff", "deployments", "scaling-events"}
)
_WRITE_VERBS: Final = frozenset(
    {"apply", "bootstrap", "create", "delete", "dispatch", "eval", "evaluate", "fail"}
    | {"force", "gc", "pause", "promote", "purge", "put", "register", "release"}
    | {"restore", "resume", "revert", "run", "scale", "set-config", "stop", "update"}
    | {"add-peer", "erase", "remove-peer", "transfer", "transfer-leadership"}
    | {"api", "clear", "lock", "remove", "rotate", "start", "unlock"}
)
"""Of commands that write to the log; each takes `-m`."""
_WITH_PAST: Final = frozenset(
    {"alloc status", "deployment list", "job allocs", "job status", "node hold list"}
    | {"node condition list", "node status"}
)
"""The commands that take `-at`."""


def is_read(words: str) -> bool:
    """Say whether a command only reads the replicated state, going by its verb."""
    return words.rpartition(" ")[2] in _READ_VERBS


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A command's name, help, flags and function.

    `arguments` names the positionals in the help: "" rejects any, `None` ignores them.
    `run` is a plain or coroutine function that returns an exit code, or `None` for
    `EXIT_OK`. `error_code` replaces the exit code of every error, also of a wrong flag.
    """

    words: str
    synopsis: str
    example: str
    arguments: str | None = ""
    asks_server: bool = True
    shows_json: bool = False
    flags: Callable[[Flags], None] | None = None
    error_code: int | None = None
    run: Run

    def declare(self, flags: Flags) -> None:
        if self.asks_server:
            declare_connection(flags)
        if self.shows_json:
            flags.switch("json", "write the server's answer")
        if self.flags is not None:
            self.flags(flags)
        declared = {name for name, _, _ in flags.described()}
        if self.asks_server and is_read(self.words) and "stale" not in declared:
            flags.switch("stale", "answer even without a leader")
        is_write = self.asks_server and self.words.rpartition(" ")[2] in _WRITE_VERBS
        # A node's agent keeps its metadata: no entry of the log would hold the reason.
        if is_write and "m" not in declared and self.words != "node meta apply":
            flags.value(
                "m", "<text>", "why, for the history", stored_as="history_reason"
            )
        if self.words in _WITH_PAST:
            flags.value("at", "<time>", "as it was then: 2h, 14:00, 'yesterday 14:00'")
            flags.value("at-index", "<index>", "as it was at this index", kind=int)
        flags.arguments(self.arguments or "")


def command(
    words: str,
    synopsis: str,
    example: str,
    *,
    arguments: str | None = "",
    asks_server: bool = True,
    shows_json: bool = False,
    flags: Callable[[Flags], None] | None = None,
    error_code: int | None = None,
) -> Callable[[Run], Command]:
    """Turn the decorated function into a `Command`, which `main` discovers."""

    def made(run: Run) -> Command:
        return Command(
            words=words,
            synopsis=synopsis,
            example=example,
            arguments=arguments,
            asks_server=asks_server,
            shows_json=shows_json,
            flags=flags,
            error_code=error_code,
            run=run,
        )

    return made


def declare_connection(flags: Flags) -> None:
    """Declare the flags of every command that talks to a server."""
    from nodestate.client import DEFAULT_ADDRESS  # noqa: PLC0415  as above

    with flags.group("which server is asked, and how"):
        flags.value(
            "address",
            "<url>",
            "server to ask, or several with commas between: the first that answers; "
            f"else NODESTATE_ADDR, NOMAD_ADDR, {DEFAULT_ADDRESS}",
        )
        flags.value("token", "<secret>", "token; else NODESTATE_TOKEN, NOMAD_TOKEN")
        flags.value("region", "<name>", "region to ask for")
        flags.value(
            "namespace", "<name>", "namespace of jobs and their allocations; * for all"
        )
        flags.value(
            "ca-cert", "<file>", "with https: CA of the server; else NOMAD_CACERT"
        )
        flags.value("ca-path", "<dir>", "directory with CAs; else NOMAD_CAPATH")
        flags.value(
            "client-cert", "<file>", "certificate to show; else NOMAD_CLIENT_CERT"
        )
        flags.value(
            "client-key", "<file>", "key of that certificate; else NOMAD_CLIENT_KEY"
        )
        flags.value(
            "tls-server-name",
            "<name>",
            "name in the server's certificate; else NOMAD_TLS_SERVER_NAME",
        )
        flags.switch(
            "tls-skip-verify", "do not verify the server; else NOMAD_SKIP_VERIFY"
        )
        flags.switch("no-color", "write without colour; else NO_COLOR")


@contextlib.contextmanager
def failing(doing: str) -> Iterator[None]:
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


# Hints printed below errors

NO_SERVER: Final = (
    "'nodestate up' starts servers here; -address or NODESTATE_ADDR names another"
)
PAGE_ADDRESS: Final = (
    "that is the address of the web page: leave out /ui and what follows"
)
OTHER_PORT: Final = "this may be the port for peers or agents: the one for HTTP is wanted, 4646 by default"
NOT_TRUSTED: Final = (
    "-ca-cert or NODESTATE_CACERT names the file of the CA that vouches for the server"
)
OTHER_NAME: Final = (
    "-tls-server-name or NODESTATE_TLS_SERVER_NAME gives the name in its certificate"
)
NO_TLS: Final = "the server speaks plain HTTP: its address begins with http://"
MAYBE_TLS: Final = "if the server has TLS, its address begins with https://"
MAYBE_CLIENT_CERT: Final = (
    "if the server wants to see a certificate, -client-cert and -client-key show one"
)
NO_LEADER: Final = (
    "the servers elect a leader within seconds, if a majority of them runs; "
    "'nodestate operator raft list-peers -stale' names them"
)
BAD_TOKEN: Final = "-token or NODESTATE_TOKEN gives the Secret ID of one that is valid"  # noqa: S105  a text
NEW_JOIN_TOKEN: Final = "'nodestate node join-token create' makes a new join token"  # noqa: S105  a text
NO_ACLS: Final = (
    "acl_enabled = true in the settings of every server turns ACLs on; "
    "until then no token is needed"
)
TOO_BUSY: Final = "try again in a moment; the text says what there is too much of"

_STATUS_COMMANDS: Final = {
    "node": "node status",
    "job": "job status",
    "deployment": "deployment list",
    "alloc": "alloc status",
    "eval": "eval list",
    "acl": "acl token list",
    "var": "var get",
    "operator": "operator raft list-peers",
}
"""For each noun, the command that shows whether a write was applied."""


def advice(error: BaseException | None, command: str) -> str:
    """Return a hint for an error, or "" if there is none."""
    match error:
        case UnreachableError():
            return _connection_hint(str(error))
        case OutcomeUnknownError():
            return _unknown_outcome_hint(command)
        case ResponseError():
            return _response_hint(error, command)
        case NodestateError() | _:
            return ""


def _connection_hint(text: str) -> str:
    if "certificate is not valid for" in text:
        return OTHER_NAME
    if "CERTIFICATE" in text.upper():
        return NOT_TRUSTED
    if "wrong version number" in text:
        return NO_TLS
    if "disconnected" in text:
        return (
            MAYBE_CLIENT_CERT if "https://" in text else f"{MAYBE_TLS}; or {OTHER_PORT}"
        )
    if any(
        sign in text for sign in ("reset by peer", "Bad status line", "Expected HTTP/")
    ):
        return OTHER_PORT
    return NO_SERVER


def _response_hint(error: ResponseError, command: str) -> str:
    if error.outcome == "unknown":
        return _unknown_outcome_hint(command)
    if error.status == 403 and "join token" in error.text:
        return NEW_JOIN_TOKEN
    if error.status == 403:
        return BAD_TOKEN if "token" in error.text else _permission_hint(error.need)
    if error.status == 503 and "leader" in error.text:
        return (
            f"{NO_LEADER}; -stale reads without one" if is_read(command) else NO_LEADER
        )
    if error.status == 429 or error.text.startswith("too m"):
        return TOO_BUSY
    if error.text.startswith("namespace must be one"):
        return NAME_NAMESPACE
    if "UUID" in error.text:
        return (
            f"an id is wanted, or the start of one: 'nodestate {_status_command(command)}' "
            "lists them"
        )
    return NO_ACLS if "ACL support disabled" in error.text else ""


def _permission_hint(need: str) -> str:
    what = f"this takes {need}" if need else "the token does not allow this"
    return (
        f"{what}; -token or NODESTATE_TOKEN gives the Secret ID of a token that has it"
    )


def _unknown_outcome_hint(command: str) -> str:
    return (
        f"look with 'nodestate {_status_command(command)}' whether it was done before you "
        "repeat it"
    )


def _status_command(command: str) -> str:
    if command.startswith("node join-token"):
        return "node join-token list"
    if command.startswith("node rule"):
        return "node rule list"
    return _STATUS_COMMANDS.get(command.partition(" ")[0], "node status")
