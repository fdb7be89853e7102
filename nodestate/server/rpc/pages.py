"""Filters and paginates the lists that an agent requests for the users of its own HTTP port."""

from collections.abc import Callable, Sequence

from nodestate.clock import Pace
from nodestate.languages.query.filters import compile_filter
from nodestate.model.node import Node, Record
from nodestate.model.service import ServiceInstance
from nodestate.server.rpc.call import RpcCall
from nodestate.wire.variables import VariableStub


class Paging(Record, frozen=True, kw_only=True):
    """A call's filter and paging arguments, which select a part of a list."""

    filter: str = ""
    per_page: int = 0
    next_token: str = ""
    reverse: bool = False

    @property
    def is_whole(self) -> bool:
        return not (self.filter or self.per_page or self.next_token)


async def page_of[R: (Node, ServiceInstance, VariableStub)](
    call: RpcCall,
    sent: Paging,
    records: Sequence[R],
    kind: type[Record],
    id_of: Callable[[R], str],
) -> tuple[list[R], str]:
    """Return the page that a call asks for, and the token of the next one, as over HTTP.

    `records` must be sorted by namespace and id. `kind` has the fields that a filter may name.
    """
    wanted = compile_filter(sent.filter, kind) if sent.filter else None
    first = tuple(sent.next_token.split(".", 1))
    page: list[R] = []
    pace = Pace(call.backend.clock)
    for one in reversed(records) if sent.reverse else records:
        await pace.pause_if_due()
        key: tuple[str, ...] = (id_of(one),)
        if namespace := getattr(one, "namespace", ""):
            key = namespace, *key
        if sent.next_token and (key > first if sent.reverse else key < first):
            continue
        if wanted is None or wanted.matches(one):
            if 0 < sent.per_page == len(page):
                return page, ".".join(key)
            page.append(one)
    return page, ""
