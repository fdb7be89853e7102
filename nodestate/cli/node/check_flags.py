"""The flags of `node agent` that configure its health checks of the machine."""

import re
from pathlib import Path
from typing import Final

from nodestate.agents.host.health.node_checks import (
    NodeCheck,
    Reserve,
    Thresholds,
    built_in_checks,
    command_check,
)
from nodestate.agents.host.launch import INHERITED
from nodestate.cli.flags import Flag, key_values
from nodestate.cli.session import Session
from nodestate.cli.times import days_as_hours
from nodestate.client_tls import CA_VARIABLES
from nodestate.model.conditions import NAME_RULE, is_condition_name
from nodestate.model.text import NANOSECONDS, excerpt, parse_duration_ns

CHECKS_MAX: Final = 20
"""The maximum number of checks of one agent.

Each check is one of the node's conditions, and the servers and other tools need room for theirs.
"""
COUNT_MAX: Final = 1000
DURATION_S_MIN: Final = 0.1
OFF: Final = "off"

_DEFAULTS: Final = Thresholds()
_RESERVES: Final = {
    "disk": ("MiB", "disk space"),
    "inodes": ("count", "inodes"),
    "memory": ("MiB", "memory"),
}


CHECK_FLAGS: Final = [
    key_values("check", "a condition's check, as NAME=COMMAND, or NAME=off"),
    key_values("check-interval", "the pause between a check's runs, as NAME=30s"),
    key_values("check-timeout", "a check's time limit, as NAME=10s"),
    key_values("check-count", "equal results that change a condition, as NAME=3"),
    *(
        Flag(
            f"{name}-free-min",
            f"<{unit}>",
            f"{noun} that must be free, or a percentage; else {getattr(_DEFAULTS, name).amount}",
        )
        for name, (unit, noun) in _RESERVES.items()
    ),
    Flag(
        "memory-pressure-max",
        "<percent>",
        "pressure up to which little free memory is no fault",
        default=_DEFAULTS.pressure_percent,
        kind=float,
    ),
]


def read_checks(session: Session) -> dict[str, NodeCheck]:
    """Return the built-in and configured checks, keyed by the name of the condition each sets.

    No error message quotes a check's command.
    """
    args = session.args
    if not 0 <= args.memory_pressure_max <= 100:
        raise session.refuse("-memory-pressure-max must be a percentage, from 0 to 100")
    thresholds = Thresholds(
        **{name: _reserve(session, name) for name in _RESERVES},
        pressure_percent=args.memory_pressure_max,
    )
    checks = built_in_checks(Path(args.data_dir), thresholds)
    passed = (*INHERITED, *CA_VARIABLES)
    environment = {k: v for k, v in session.environment.items() if k in passed}
    for name, command in args.check:
        if not is_condition_name(name) or not command.strip():
            raise session.refuse(f"-check takes NAME=COMMAND; a name is {NAME_RULE}")
        if command == OFF:
            _named(session, checks, name)
        checks[name] = command_check(command, environment)
    for name, text in args.check_interval:
        interval_s = _seconds(session, "check-interval", text)
        checks[name] = _named(session, checks, name)._replace(interval_s=interval_s)
    for name, text in args.check_timeout:
        timeout_s = _seconds(session, "check-timeout", text)
        checks[name] = _named(session, checks, name)._replace(timeout_s=timeout_s)
    for name, text in args.check_count:
        if not (re.fullmatch(r"[0-9]{1,4}", text) and 1 <= int(text) <= COUNT_MAX):
            raise session.refuse(f"-check-count takes NAME=N, from 1 to {COUNT_MAX}")
        checks[name] = _named(session, checks, name)._replace(flip_count=int(text))
    commands = dict(args.check)
    checks = {name: one for name, one in checks.items() if commands.get(name) != OFF}
    if len(checks) > CHECKS_MAX:
        raise session.refuse(
            f"-check: at most {CHECKS_MAX} checks are allowed, including the built-in ones"
        )
    return checks


def _named(session: Session, checks: dict[str, NodeCheck], name: str) -> NodeCheck:
    if name not in checks:
        known = ", ".join(sorted(checks))
        raise session.refuse(f"no check is called {excerpt(name)}; there are: {known}")
    return checks[name]


def _seconds(session: Session, flag: str, text: str) -> float:
    try:
        seconds = parse_duration_ns(days_as_hours(text)) / NANOSECONDS
    except ValueError:
        seconds = 0
    if seconds < DURATION_S_MIN:
        raise session.refuse(f"-{flag} takes NAME=DURATION, of 100ms or more")
    return seconds


def _reserve(session: Session, name: str) -> Reserve:
    text = getattr(session.args, f"{name}_free_min")
    if text is None:
        default: Reserve = getattr(_DEFAULTS, name)
        return default
    if re.fullmatch(r"[0-9]{1,12}", text):
        return Reserve(amount=int(text))
    if re.fullmatch(r"100%|[0-9]{1,2}(\.[0-9]{1,6})?%", text):
        return Reserve(percent=float(text[:-1]))
    raise session.refuse(
        f"-{name}-free-min takes an integer or a percentage such as 10%, "
        f"not {excerpt(text)}"
    )
