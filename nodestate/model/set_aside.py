"""How the `StatusDescription` of a job or node says that the leader has set it aside."""

import re
from collections.abc import Mapping
from typing import Final

SET_ASIDE: Final = "set aside by the leader"
_SEPARATOR: Final = "; "
_REASON: Final = re.compile(rf"{SET_ASIDE} \((\w+)\): (.*?)(?=; {SET_ASIDE}|$)")


def described(description: str, reasons: Mapping[str, str]) -> str:
    """Return the description with its reasons replaced by `reasons`, which are keyed by service.

    Any text that an agent wrote before the reasons is kept.
    """
    own, found, _ = description.partition(SET_ASIDE)
    parts = [f"{SET_ASIDE} ({name}): {reasons[name]}" for name in sorted(reasons)]
    own = own.removesuffix(_SEPARATOR) if found else own
    return _SEPARATOR.join(filter(None, [own, *parts]))


def reasons_in(description: str) -> dict[str, str]:
    """Return the reasons in a description, by service."""
    return dict(_REASON.findall(description))
