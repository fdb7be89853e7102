"""Validates the registration of an external node, for a server and for the tools that send it."""

import re
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.model.command import Registration
from nodestate.model.decoding import misfit_text
from nodestate.model.node import (
    ALL_POOLS,
    DEFAULT_POOL,
    ELIGIBLE,
    INELIGIBLE,
    Node,
    NodeResources,
    NodeStatus,
    compute_class,
    is_pool_name,
)
from nodestate.model.node_id import ID_LENGTH, KEY_LENGTH, node_key, typed_digits
from nodestate.model.text import NANOSECONDS, excerpt, parse_duration_ns
from nodestate.wire.nodes import NodeSent
from nodestate.wire.sizes import check_sizes

DEFAULT_DATACENTER: Final = "dc1"
EXTERNAL_TTL_S_MIN: Final = 1
"""The shortest TTL of an external node. The limit also catches a client that sends seconds where
nanoseconds are expected."""
EXTERNAL_TTL_S_MAX: Final = 365 * 24 * 3600
"""The longest TTL of an external node."""

_LABEL: Final = r"\w[\w-]{0,62}"
# A last label of digits alone is a mistyped IP address, such as `10.0.0.256`.
_HOST_NAME: Final = re.compile(rf"(?:{_LABEL}\.)*(?!\d+\.?$){_LABEL}\.?", re.ASCII)


def external_registration(sent: NodeSent, new_id: Callable[[], str]) -> Registration:
    """Return an external node's registration; `RequestError` names any invalid field."""
    check_external(sent)
    node = Node(
        id=sent.id or new_id(),
        external=True,
        name=sent.name,
        address=sent.address or UNSET,
        ttl=ttl_ns_of(sent.ttl) or UNSET,
        datacenter=sent.datacenter or DEFAULT_DATACENTER,
        node_class=sent.node_class,
        node_pool=sent.node_pool or DEFAULT_POOL,
        attributes=sent.attributes,
        meta=sent.meta,
        links=sent.links,
        node_resources=hardware_of(sent.node_resources),
        status=NodeStatus(sent.status or NodeStatus.READY),
        scheduling_eligibility=sent.scheduling_eligibility or ELIGIBLE,
    )
    return Registration(
        key=node_key(node.id),
        node=replace(node, computed_class=compute_class(node)),
        secret_sha256=b"",
        is_by_name=not sent.id,
    )


def _wrong(key: str, found: str, expected: str) -> RequestError:
    return RequestError(misfit_text(f"Node.{key}", found, expected))


def check_external(sent: NodeSent) -> None:
    """Validate an external node, and raise a `RequestError` that names the first invalid field."""
    ttl_ns_of(sent.ttl)
    check_sizes(sent, "Node", names=("name", "datacenter", "node_class", "address"))
    if sent.secret_id:
        raise _wrong("SecretID", "a secret", "none for an external node")
    if not sent.name:
        raise _wrong("Name", "nothing", "the name of the external node")
    plain = "printable characters, and no space at either end"
    for key, text, is_valid, expected in (
        ("ID", sent.id, _is_id, "a UUID"),
        ("Name", sent.name, _is_plain, plain),
        ("Datacenter", sent.datacenter, _is_plain, plain),
        ("NodeClass", sent.node_class, _is_plain, plain),
        (
            "NodePool",
            sent.node_pool,
            _is_pool,
            '1 to 128 letters, digits, - and _, not "all"',
        ),
        (
            "Address",
            sent.address,
            is_address,
            "an IP address or a host name, without a port",
        ),
    ):
        if text and not is_valid(text):
            raise _wrong(key, excerpt(text), expected)
    for key, word, words in (
        ("Status", sent.status, (NodeStatus.READY, NodeStatus.DOWN)),
        ("SchedulingEligibility", sent.scheduling_eligibility, (ELIGIBLE, INELIGIBLE)),
    ):
        if word and word not in words:
            raise _wrong(key, excerpt(word), " or ".join(words))


def _is_id(text: str) -> bool:
    return len(text) == ID_LENGTH and len(typed_digits(text) or "") == KEY_LENGTH


def _is_plain(text: str) -> bool:
    """Say whether a name is printable and has no space at either end, so that it can be typed."""
    return text.isprintable() and text == text.strip()


def _is_pool(text: str) -> bool:
    return is_pool_name(text) and text != ALL_POOLS


def is_address(text: str) -> bool:
    """Say whether the text is an IP address or a host name.

    Tools pass the address to `ssh`, so a text that looks like an option must never be accepted.
    """
    try:
        ip_address(text)
    except ValueError:
        return _HOST_NAME.fullmatch(text) is not None
    return "%" not in text  # Python takes any text as the zone of an IPv6 address


def ttl_ns_of(sent: object) -> int:
    """Return a TTL that was sent in nanoseconds or as a text; 0 for none."""
    if isinstance(sent, str):
        with suppress(ValueError):
            sent = parse_duration_ns(sent or "0")
    if type(sent) is not int:
        raise _wrong("TTL", "no duration", 'nanoseconds, or a string such as "5m"')
    if sent and sent < EXTERNAL_TTL_S_MIN * NANOSECONDS:
        expected = f'at least "{EXTERNAL_TTL_S_MIN}s" (EXTERNAL_TTL_S_MIN)'
        raise _wrong(
            "TTL", "too short a time", f"{expected}; a number is in nanoseconds"
        )
    if sent > EXTERNAL_TTL_S_MAX * NANOSECONDS:
        expected = f'at most "{EXTERNAL_TTL_S_MAX // 3600}h" (EXTERNAL_TTL_S_MAX)'
        raise _wrong("TTL", "too long a time", expected)
    return sent


def hardware_of(sent: NodeResources | None) -> NodeResources | None:
    """Return the resources without the dynamic port range, or `None` if nothing else is set.

    A read fills that range in. It is dropped here, so that sending back a record that was read
    changes nothing.
    """
    if sent is None:
        return None
    hardware = replace(sent, min_dynamic_port=0, max_dynamic_port=0)
    return None if hardware == NodeResources() else hardware
