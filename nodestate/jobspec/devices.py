"""Matching a node's devices against the `device` block of a task.

Unlike a node's attributes, those of a device have types, and numbers may have units. Values
of different types, or with units of different quantities, are neither equal nor ordered.
"""

import math
import operator
import re
from collections.abc import Callable
from fractions import Fraction
from typing import Final

from nodestate.jobspec.constraints import Matcher, holds, is_interpolated
from nodestate.model.job import Affinity, Constraint
from nodestate.model.node import DeviceAttribute, DeviceResource
from nodestate.model.text import parse_bool

IDS: Final = "${device.ids}"

_ATTRIBUTE: Final = "${device.attr."
_FIELDS: Final[dict[str, Callable[[DeviceResource], str]]] = {
    "${device.vendor}": lambda device: device.vendor,
    "${device.type}": lambda device: device.type,
    "${device.model}": lambda device: device.name,
    IDS: lambda device: ",".join(one.id for one in device.instances or ()),
}

_BYTES: Final = {
    **{f"{letter}iB": 1024**power for power, letter in enumerate("KMGTPE", 1)},
    **{f"{letter}B": 1000**power for power, letter in enumerate("KMGTPE", 1)},
    "kB": 1000,
}
UNITS: Final[dict[str, tuple[str, int | Fraction]]] = {
    **{name: ("B", size) for name, size in _BYTES.items()},
    **{f"{name}/s": ("B/s", size) for name, size in _BYTES.items()},
    "MHz": ("Hz", 10**6),
    "GHz": ("Hz", 10**9),
    "mW": ("W", Fraction(1, 1000)),
    "W": ("W", 1),
    "kW": ("W", 10**3),
    "MW": ("W", 10**6),
    "GW": ("W", 10**9),
}
"""Maps each unit to its base unit and its size in that base unit: `MHz` is 10**6 `Hz`."""

_QUANTITY: Final = re.compile(
    r"(?:(?P<whole>[+-]?[0-9]{1,18})"
    r"|(?P<real>[+-]?(?:[0-9]{1,64}(?:\.[0-9]{0,64})?|\.[0-9]{1,64})(?:[eE][+-]?[0-9]{1,2})?))"
    rf"(?:\s*(?P<unit>{'|'.join(UNITS)}))?"
)
_UNEQUAL: Final = ("!=", "not")
_COMPARISONS: Final[dict[str, Callable[[int, int], bool]]] = {
    **dict.fromkeys(("=", "==", "is"), operator.eq),
    **dict.fromkeys(_UNEQUAL, operator.ne),
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


def parse_attribute(text: str) -> DeviceAttribute:
    """Parse a device attribute: a number with an optional unit (`2 GiB`), a boolean, or text."""
    found = _QUANTITY.fullmatch(text)
    if found is not None:
        unit = found["unit"] or ""
        if found["whole"]:
            return DeviceAttribute(int_=int(found["whole"]), unit=unit)
        return DeviceAttribute(float_=float(found["real"]), unit=unit)
    if (truth := parse_bool(text)) is not None:
        return DeviceAttribute(bool_=truth)
    return DeviceAttribute(string=text)


def has_name(device: DeviceResource, name: str) -> bool:
    """Say whether a device matches `name`: `type`, `vendor/type` or `vendor/type/model`.

    An empty part of the name matches anything, but an empty name matches nothing.
    """
    parts = name.split("/", 2)
    own = (device.vendor, device.type, device.name) if parts[1:] else (device.type,)
    return bool(name) and all(
        asked in ("", found) for asked, found in zip(parts, own, strict=False)
    )


def is_device_target(target: str) -> bool:
    """Say whether the target is a `${device.…}` reference that a device can have."""
    return target in _FIELDS or target.startswith(_ATTRIBUTE)


class DeviceMatcher:
    """Matches devices against one constraint or affinity; `weight` is the cost per device."""

    __slots__ = ("_left", "_operand", "_right", "is_about_ids", "weight")

    def __init__(self, rule: Constraint | Affinity) -> None:
        self._left, self._operand = rule.l_target, rule.operand
        self._right = rule.r_target
        self.is_about_ids = IDS in (rule.l_target, rule.r_target)
        self.weight = Matcher(rule.l_target, rule.operand, rule.r_target).weight

    def __call__(self, device: DeviceResource) -> bool:
        operand = self._operand
        if operand in ("is_set", "is_not_set"):
            return (_value_of(self._left, device) is None) != (operand == "is_set")
        compare = _COMPARISONS.get(operand)
        if compare is None or self.is_about_ids:
            is_version = operand in ("version", "semver")
            text = _text_of(self._left, device, takes_whole_number=is_version)
            return holds(operand, text, _text_of(self._right, device))
        left, right = _value_of(self._left, device), _value_of(self._right, device)
        if left is None or right is None:
            return operand in _UNEQUAL and left is not right
        order = _order(left, right)
        return order is not None and compare(order, 0)

    def allows(self, device: DeviceResource, instance_id: str) -> bool:
        """Say whether a constraint on `${device.ids}` allows one of the device's instances."""
        if self._left != IDS:
            return holds(self._operand, _text_of(self._left, device), instance_id)
        other = _text_of(self._right, device)
        if self._operand.startswith("set_contains"):
            return holds(self._operand, other, instance_id)
        return holds(self._operand, instance_id, other)


def _value_of(target: str, device: DeviceResource) -> DeviceAttribute | None:
    if not is_interpolated(target):
        return parse_attribute(target)
    if target in _FIELDS:
        return DeviceAttribute(string=_FIELDS[target](device))
    if target.startswith(_ATTRIBUTE):
        name = target.removeprefix(_ATTRIBUTE).removesuffix("}")
        return (device.attributes or {}).get(name)
    return None


def _text_of(
    target: str, device: DeviceResource, *, takes_whole_number: bool = False
) -> str | None:
    """Return a target's value as text, or `None` if the value is missing or of another type.

    With `takes_whole_number`, an integer is returned as text too. Unlike in Nomad, a literal stays
    text even if it looks like a number, as the id `0` does.
    """
    if not is_interpolated(target):
        return target
    value = _value_of(target, device)
    if value is None:
        return None
    if takes_whole_number and value.int_ is not None:
        return str(value.int_)
    return value.string


def _order(left: DeviceAttribute, right: DeviceAttribute) -> int | None:
    """Return -1, 0 or 1 as `left` is less, equal or greater; `None` if they are not comparable.

    Two different booleans give 1.
    """
    if left.string is not None and right.string is not None:
        return (left.string > right.string) - (left.string < right.string)
    if left.bool_ is not None and right.bool_ is not None:
        return int(left.bool_ != right.bool_)
    (base, amount), (other_base, other) = _amount_of(left), _amount_of(right)
    if amount is None or other is None or base != other_base:
        return None
    return (amount > other) - (amount < other)


def _amount_of(value: DeviceAttribute) -> tuple[str, Fraction | None]:
    """Return a value's base unit, and its exact amount in that unit; an unknown unit is ignored."""
    base, size = UNITS.get(value.unit, ("", 1))
    number = value.float_ if value.int_ is None else value.int_
    if number is None or not math.isfinite(number):
        return base, None
    return base, Fraction(number) * size
