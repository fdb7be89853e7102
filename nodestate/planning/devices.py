"""Chooses device instances, such as single GPUs, for the tasks of a group.

The devices that match a request (the node's "offers") depend only on the node's record, and are
found once. Which of their instances are free is checked for each placement.
"""

from collections.abc import Generator, Iterable
from itertools import islice
from typing import Final, NamedTuple

from nodestate.fsm.capacity import devices_on
from nodestate.jobspec.constraints import WEIGHT_PER_STEP
from nodestate.jobspec.devices import DeviceMatcher, has_name
from nodestate.model.allocation import AllocatedDevice, InstanceId
from nodestate.model.job import DeviceRequest, TaskGroup
from nodestate.model.node import DeviceResource, Node

NONE_FREE: Final = "devices: no devices match request"
NONE_ASKED: Final = "devices: invalid request of zero devices"


class Offer(NamedTuple):
    """A device on a node that matches a request.

    `liked` is the total weight of the affinities that the device meets. `kind` is its vendor, type
    and model, and `ids` are its healthy instances that the request's constraints allow.
    """

    liked: int
    kind: tuple[str, str, str]
    ids: tuple[str, ...]


Offers = tuple[list[Offer], ...]
"""A node's offers for each device request of a group, the highest affinity weight first."""


class Grant(NamedTuple):
    """The device instances chosen for each request, and their affinity score, if there is one."""

    devices: list[AllocatedDevice]
    score: float | None


class _Ask(NamedTuple):
    task_name: str
    request: DeviceRequest
    constraints: list[DeviceMatcher]
    affinities: list[tuple[DeviceMatcher, int]]


class DeviceNeeds:
    """Matches the `device` blocks of a group's tasks against the devices of nodes.

    Two objects with equal `requests` find equal offers on every node.
    """

    __slots__ = ("_asks", "_spent", "_weight_sum", "requests")

    def __init__(self, group: TaskGroup) -> None:
        self._asks = [
            _Ask(
                task.name,
                request,
                [DeviceMatcher(one) for one in request.constraints or ()],
                [(DeviceMatcher(one), one.weight) for one in request.affinities or ()],
            )
            for task in group.tasks
            for request in task.resources.devices or ()
        ]
        self.requests = tuple(ask.request for ask in self._asks)
        self._weight_sum = sum(
            abs(weight) for ask in self._asks for _, weight in ask.affinities
        )
        self._spent = 0

    def offers_of(self, node: Node) -> Generator[None, None, Offers | None]:
        """Return the node's offers, or `None` if they are too few even with every instance free."""
        offers: list[list[Offer]] = []
        for ask in self._asks:
            found = []
            for device in devices_on(node):
                offer = yield from self._offer(ask, device)
                if offer is not None:
                    found.append(offer)
            if not found:
                return None
            offers.append(sorted(found, key=lambda one: -one.liked))
        return None if self.grant(tuple(offers), ()) == NONE_FREE else tuple(offers)

    def _offer(
        self, ask: _Ask, device: DeviceResource
    ) -> Generator[None, None, Offer | None]:
        yield from self._spend(1)
        if not has_name(device, ask.request.name):
            return None
        ids = list(
            dict.fromkeys(one.id for one in device.instances or () if one.healthy)
        )
        for is_met in ask.constraints:
            yield from self._spend(is_met.weight)
            if not is_met(device):
                return None
            if is_met.is_about_ids:
                yield from self._spend(len(ids))
                ids = [id_ for id_ in ids if is_met.allows(device, id_)]
        if len(ids) < max(ask.request.count, 1):
            return None
        liked = 0
        for is_met, weight in ask.affinities:
            yield from self._spend(is_met.weight)
            if is_met(device):
                liked += weight
        return Offer(liked, (device.vendor, device.type, device.name), tuple(ids))

    def _spend(self, weight: int) -> Generator[None]:
        self._spent += weight
        if self._spent > WEIGHT_PER_STEP:
            self._spent = weight
            yield

    def grant(self, offers: Offers, used: Iterable[InstanceId]) -> Grant | str:
        """Give each request free instances of one device, or return the reason why that fails.

        The request with the fewest matching instances goes first. Otherwise a request for any GPU
        could take the only instance that a stricter request can use.
        """
        taken = set(used)
        given: dict[int, AllocatedDevice] = {}
        liked = 0
        choices = [sum(len(one.ids) for one in found) for found in offers]
        for number in sorted(range(len(offers)), key=choices.__getitem__):
            count = self.requests[number].count
            if count < 1:
                return NONE_ASKED
            for offer in offers[number]:
                vendor, type_, name = offer.kind
                free = (id_ for id_ in offer.ids if (type_, id_) not in taken)
                ids = tuple(islice(free, count))
                if len(ids) == count:
                    break
            else:
                return NONE_FREE
            given[number] = AllocatedDevice(
                vendor=vendor, type=type_, name=name, device_ids=ids
            )
            taken.update((type_, id_) for id_ in ids)
            liked += offer.liked
        score = liked / self._weight_sum if self._weight_sum else None
        return Grant([device for _, device in sorted(given.items())], score)

    def by_task(self, grant: Grant) -> dict[str, list[AllocatedDevice]]:
        devices: dict[str, list[AllocatedDevice]] = {}
        for ask, device in zip(self._asks, grant.devices, strict=True):
            devices.setdefault(ask.task_name, []).append(device)
        return devices
