"""Packing nodes for snapshots: parts that many nodes share are written once.

Attributes, drivers and resources are written where they first occur, and referred to by
number after that. Decoded nodes share these parts, which are never changed in place.
Writer and reader both reset their dictionary of parts when it exceeds `PARTS_MAX`.
"""

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from sys import intern
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.node_form import shared_drivers, shared_event, shared_texts
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.node import (
    UNIQUE_PREFIX,
    DrainStrategy,
    Driver,
    HostVolume,
    LastDrain,
    LegacyResources,
    NetworkResource,
    Node,
    NodeEvent,
    NodeKey,
    NodeResources,
    ReservedResources,
)
from nodestate.model.text import NO_TIME, Timestamp

PARTS_MAX: Final = 1 << 14
"""If the dictionary has more parts than this, it is reset before the next piece."""

_Ref = Annotated[int, msgspec.Meta(ge=0)]
"""The number of a part. The parts of each kind count from 1 as they are written; 0 is `None`."""


class _Parts(msgspec.Struct, array_like=True, gc=False):
    """The shared parts that are new in a piece, by kind.

    A frame is the rest of a node: a `Node` in which every field that `_Packed` stores is reset to
    its default.
    """

    frames: list[Node]
    texts: list[dict[str, str]]
    drivers: list[dict[str, Driver]]
    volumes: list[dict[str, HostVolume]]
    legacy: list[LegacyResources]
    resources: list[NodeResources]
    reserved: list[ReservedResources]
    events: list[NodeEvent]


class _Packed(msgspec.Struct, array_like=True, gc=False):
    """A node in a snapshot: the values that only it has, and the numbers of its shared parts.

    `unique` has the attributes that begin with `unique.`. `driver_times` has the drivers' update
    times, in the order of the drivers' names. `networks` has the networks of `node_resources`. Each
    item of `events` is a node event's part number, time and index.
    """

    key: NodeKey
    id: str
    name: str
    http_addr: str
    status_updated_at: int
    create_index: int
    modify_index: int
    drain_strategy: DrainStrategy | None
    last_drain: LastDrain | None
    unique: dict[str, str] | None
    driver_times: list[int]
    networks: list[NetworkResource] | None
    events: list[tuple[_Ref, int, int]]
    frame: _Ref
    attributes: _Ref
    meta: _Ref
    links: _Ref
    drivers: _Ref
    host_volumes: _Ref
    resources: _Ref
    reserved: _Ref
    node_resources: _Ref
    reserved_resources: _Ref
    address: str | msgspec.UnsetType = msgspec.UNSET
    """Written only for an external node, so an old state keeps its snapshot's bytes."""


class _NodesPiece(msgspec.Struct, array_like=True, gc=False):
    """Some nodes, and the parts that no earlier piece has.

    With `is_fresh`, the reader forgets all earlier parts before it reads this piece.
    """

    is_fresh: bool
    new: _Parts
    nodes: list[_Packed]


_NODES_DECODER: Final = msgpack_decoder(_NodesPiece)
_KINDS: Final = _Parts.__struct_fields__
_PREFIX_LENGTH: Final = len(UNIQUE_PREFIX)
_NOT_OF_FRAME: Final = {*_Packed.__struct_fields__, "attributes", "events"}


def _key_function(kind: type[msgspec.Struct], *without: str) -> Callable[[Any], Any]:
    """Return a function that makes a lookup key of a record's fields, except those named."""
    return attrgetter(*(name for name in kind.__struct_fields__ if name not in without))


_frame_key: Final = _key_function(Node, *_NOT_OF_FRAME)
_driver_key: Final = _key_function(Driver, "attributes", "update_time")
_resources_key: Final = _key_function(NodeResources, "networks")
_event_key: Final = _key_function(NodeEvent, "timestamp", "create_index")
_FRAME_BLANKS: Final = {
    field.name: field.default
    for field in msgspec.structs.fields(Node)
    if field.name in _NOT_OF_FRAME
}


class NodePacker:
    """Encodes the nodes of one snapshot, in pieces.

    Two parts get the same number if they encode to the same bytes. Encoding every part would be
    most of the work, so a part is first looked up by a tuple of its fields.
    """

    def __init__(self) -> None:
        self._known: dict[str, dict[bytes, int]] = {}
        self._by_key: dict[str, dict[Any, int]] = {}
        self._new: dict[str, list[msgspec.Raw]] = {}
        self._nodes: list[msgspec.Raw] = []
        self._is_fresh = False
        self._byte_count = 0
        self._reset()

    def encode(self, items: Iterable[tuple[NodeKey, Node]]) -> bytes:
        """Add these nodes to the next piece, and return that piece encoded."""
        for item in items:
            self.add(item)
        return self.take()

    def add(self, item: tuple[NodeKey, Node]) -> int:
        """Add a node to the next piece, and return the size of that piece so far, in bytes."""
        if not self._nodes:
            self._is_fresh = sum(map(len, self._by_key.values())) > PARTS_MAX
            if self._is_fresh:
                self._reset()
        node = MSGPACK.encode(self._pack(*item))
        self._nodes.append(msgspec.Raw(node))
        self._byte_count += len(node)
        return self._byte_count

    def take(self) -> bytes:
        """Return the encoded piece with the nodes added so far, and begin the next piece."""
        parts = tuple(self._new.values())
        piece = MSGPACK.encode((self._is_fresh, parts, self._nodes))
        self._new = {kind: [] for kind in _KINDS}
        self._nodes = []
        self._byte_count = 0
        return piece

    def _reset(self) -> None:
        self._known = {kind: {} for kind in _KINDS}
        self._by_key = {kind: {} for kind in _KINDS}
        self._new = {kind: [] for kind in _KINDS}

    def _pack(self, key: NodeKey, node: Node) -> tuple[Any, ...]:
        """Return the fields of `_Packed`, in their order."""
        attributes, unique = self._attributes(node.attributes)
        drivers, driver_times = self._drivers(node.drivers)
        resources, networks = self._resources(node.node_resources)
        fields = (
            key,
            node.id,
            node.name,
            node.http_addr,
            node.status_updated_at,
            node.create_index,
            node.modify_index,
            node.drain_strategy,
            node.last_drain,
            unique,
            driver_times,
            networks,
            [self._event(event) for event in node.events],
            self._ref(
                "frames", _frame_key(node), lambda: replace(node, **_FRAME_BLANKS)
            ),
            attributes,
            self._texts(node.meta),
            self._texts(node.links),
            drivers,
            self._plain("volumes", node.host_volumes),
            self._plain("legacy", node.resources),
            self._plain("legacy", node.reserved),
            resources,
            self._plain("reserved", node.reserved_resources),
        )
        return fields if node.address is msgspec.UNSET else (*fields, node.address)

    def _attributes(
        self, attributes: dict[str, str] | None
    ) -> tuple[int, dict[str, str] | None]:
        """Return the part number of the shareable attributes, and the map of `unique.` ones."""
        if attributes is None:
            return 0, None
        common = [
            (key, text)
            for key, text in attributes.items()
            if key[:_PREFIX_LENGTH] != UNIQUE_PREFIX
        ]
        ref = self._ref("texts", tuple(common), lambda: dict(common)) if common else 0
        if len(common) == len(attributes):
            return ref, None
        return ref, {
            key: text
            for key, text in attributes.items()
            if key[:_PREFIX_LENGTH] == UNIQUE_PREFIX
        }

    def _texts(self, texts: dict[str, str] | None) -> int:
        if texts is None:
            return 0
        return self._ref("texts", tuple(texts.items()), lambda: texts)

    def _drivers(self, drivers: dict[str, Driver] | None) -> tuple[int, list[int]]:
        """Return the part number of the drivers without their update times, and those times."""
        if drivers is None:
            return 0, []
        lookup_key = tuple(
            [
                (name, _driver_key(driver), tuple((driver.attributes or {}).items()))
                for name, driver in drivers.items()
            ]
        )
        ref = self._ref("drivers", lookup_key, lambda: _without_times(drivers))
        return ref, [drivers[name].update_time.ns for name in sorted(drivers)]

    def _resources(
        self, resources: NodeResources | None
    ) -> tuple[int, list[NetworkResource] | None]:
        """Return the part number of the resources without their networks, and those networks."""
        if resources is None:
            return 0, None
        ref = self._ref(
            "resources",
            _resources_key(resources),
            lambda: replace(resources, networks=None),
        )
        return ref, resources.networks

    def _event(self, event: NodeEvent) -> tuple[int, int, int]:
        ref = self._ref(
            "events",
            _event_key(event),
            lambda: replace(event, timestamp=NO_TIME, create_index=0),
        )
        return ref, event.timestamp.ns, event.create_index

    def _plain(self, kind: str, part: Any) -> int:
        """Return the number of a part that is shared as a whole, 0 for `None`."""
        return 0 if part is None else self._ref(kind, part, lambda: part)

    def _ref(self, kind: str, lookup_key: Any, make: Callable[[], Any]) -> int:
        """Return the number of the part with this lookup key; for a new key, `make` builds it."""
        by_key = self._by_key[kind]
        try:
            number = by_key.get(lookup_key)
        except TypeError:  # the key contains a map or a list, and so is not hashable
            return self._number(kind, make())
        if number is None:
            number = by_key[lookup_key] = self._number(kind, make())
        return number

    def _number(self, kind: str, part: Any) -> int:
        """Return the number of a part by its bytes; a new part is added to the next piece."""
        content = MSGPACK.encode(part)
        known = self._known[kind]
        number = known.get(content)
        if number is None:
            number = known[content] = len(known) + 1
            self._new[kind].append(msgspec.Raw(content))
            self._byte_count += len(content)
        return number


class NodeUnpacker:
    """Reads the nodes of one snapshot, piece by piece."""

    def __init__(self) -> None:
        self._known: dict[str, list[Any]] = {}
        self._reset()

    def decode(self, content: msgspec.Raw) -> list[tuple[NodeKey, Node]]:
        """Return the nodes of the next piece.

        Raises `SnapshotError` if a node refers to a part that is missing, and msgspec's errors
        if the piece cannot be decoded.
        """
        piece = _NODES_DECODER.decode(content)
        if piece.is_fresh:
            self._reset()
        self._learn(piece.new)
        try:
            return [(packed.key, self._unpack(packed)) for packed in piece.nodes]
        except (IndexError, TypeError, ValueError) as error:
            raise SnapshotError(f"a node lacks a part of it: {error}") from error

    def _reset(self) -> None:
        """Reset the dictionary; number 0 stands for `None`."""
        self._known = {kind: [None] for kind in _KINDS}

    def _learn(self, new: _Parts) -> None:
        """Remember the shared values that first occur in this piece of the snapshot.

        Nodes refer to them by number. Their strings are interned.
        """
        known = self._known
        known["frames"] += map(_shared_frame, new.frames)
        known["texts"] += map(shared_texts, new.texts)
        known["drivers"] += map(shared_drivers, new.drivers)
        known["volumes"] += new.volumes
        known["legacy"] += new.legacy
        known["resources"] += new.resources
        known["reserved"] += new.reserved
        known["events"] += map(shared_event, new.events)

    def _unpack(self, packed: _Packed) -> Node:
        known = self._known
        texts = known["texts"]
        events = known["events"]
        resources = known["resources"][packed.node_resources]
        if packed.networks is not None:
            resources = replace(resources, networks=packed.networks)
        frame: Node = known["frames"][packed.frame]
        return replace(
            frame,
            id=packed.id,
            name=packed.name,
            http_addr=packed.http_addr,
            address=packed.address,
            attributes=_joined(texts[packed.attributes], packed.unique),
            meta=texts[packed.meta],
            links=texts[packed.links],
            drivers=_with_times(known["drivers"][packed.drivers], packed.driver_times),
            host_volumes=known["volumes"][packed.host_volumes],
            resources=known["legacy"][packed.resources],
            reserved=known["legacy"][packed.reserved],
            node_resources=resources,
            reserved_resources=known["reserved"][packed.reserved_resources],
            status_updated_at=packed.status_updated_at,
            drain_strategy=packed.drain_strategy,
            last_drain=packed.last_drain,
            events=tuple(
                [
                    replace(events[ref], timestamp=Timestamp(ns), create_index=index)
                    for ref, ns, index in packed.events
                ]
            ),
            create_index=packed.create_index,
            modify_index=packed.modify_index,
        )


def _shared_frame(frame: Node) -> Node:
    return replace(
        frame,
        datacenter=intern(frame.datacenter),
        node_class=intern(frame.node_class),
        node_pool=intern(frame.node_pool),
        computed_class=intern(frame.computed_class),
        scheduling_eligibility=intern(frame.scheduling_eligibility),
    )


def _joined(
    common: dict[str, str] | None, unique: dict[str, str] | None
) -> dict[str, str] | None:
    """Return a node's shared and `unique.` attributes in one map, sorted like every decoded map."""
    if unique is None:
        return common
    own = {intern(key): text for key, text in unique.items()}
    if common is None:
        return own
    attributes = common | own
    # Both maps are sorted, so a sort is needed only if a shared key comes after `unique.`.
    if next(reversed(common)) > UNIQUE_PREFIX:
        return dict(sorted(attributes.items()))
    return attributes


def _without_times(drivers: dict[str, Driver]) -> dict[str, Driver]:
    return {
        name: replace(driver, update_time=NO_TIME) for name, driver in drivers.items()
    }


def _with_times(
    drivers: dict[str, Driver] | None, times: Sequence[int]
) -> dict[str, Driver] | None:
    if drivers is None:
        return None
    return {
        name: replace(driver, update_time=Timestamp(ns) if ns else NO_TIME)
        for (name, driver), ns in zip(drivers.items(), times, strict=True)
    }
