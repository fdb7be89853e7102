"""Serves `/v1/nodes/prometheus`: the nodes, in the format of Prometheus's `http_sd_configs`."""

import re
from collections.abc import Mapping
from functools import partial
from typing import Final

from nodestate.errors import RequestError
from nodestate.languages.query.filters import records_per_step
from nodestate.model.node import PORT_MAX, Node
from nodestate.model.text import excerpt, short_digest
from nodestate.server.api import views
from nodestate.server.api.call import HttpCall, begin_read, filter_of, read_list
from nodestate.server.api.lists import Selection
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import FILTER, READS, Parameter, Route, integer, read_of
from nodestate.server.api.shapes import encode
from nodestate.server.calls.permissions import NODE_READ
from nodestate.wire.node_shapes import FilteredNode
from nodestate.wire.targets import TargetGroup

_NOT_IN_LABEL_NAMES: Final = re.compile(r"[^a-zA-Z0-9_]")


async def list_targets(call: HttpCall) -> Reply:
    """Answer `GET /v1/nodes/prometheus`."""
    options = await begin_read(call)
    expression = call.query.get("filter", "")
    wanted = filter_of(expression, FilteredNode)
    encode_group = partial(_encode_group, _parse_port(call.query.get("port")))
    selection = Selection(
        is_wanted=None if wanted is None else wanted.matches,
        filter=expression,
        look=encode_group,
        step_rows=records_per_step(expression),
    )
    return await read_list(call, options, views.NODES, selection, encode=encode_group)


def _parse_port(text: str | None) -> int | None:
    if text is None:
        return None
    if not re.fullmatch(r"[0-9]{1,5}", text) or not 1 <= int(text) <= PORT_MAX:
        raise RequestError(
            f"`port` is {excerpt(text)}: expected a number from 1 to {PORT_MAX}"
        )
    return int(text)


def _encode_group(port: int | None, node: Node) -> bytes:
    address = node.host
    target = f"[{address}]" if ":" in address else address
    if port is not None:
        target += f":{port}"
    labels = {
        "__meta_nodestate_id": node.id,
        "__meta_nodestate_name": node.name,
        "__meta_nodestate_address": address,
        "__meta_nodestate_datacenter": node.datacenter,
        "__meta_nodestate_class": node.node_class,
        "__meta_nodestate_pool": node.node_pool,
        "__meta_nodestate_status": node.status,
        "__meta_nodestate_eligibility": node.scheduling_eligibility,
        "__meta_nodestate_external": "true" if node.external else "false",
        **_meta_labels(node.meta or {}),
    }
    return encode(TargetGroup(targets=(target,) if address else (), labels=labels))


def _meta_labels(meta: Mapping[str, str]) -> dict[str, str]:
    """Return a Prometheus label for each metadata key, with invalid characters replaced by `_`.

    One invalid label name would make Prometheus drop the whole answer. If several keys give the
    same name, the key that needed no replacement wins, or else the first key in sorted order.
    """
    labels: dict[str, str] = {}
    for key in sorted(meta):
        name = _NOT_IN_LABEL_NAMES.sub("_", key)
        if not key.isascii():
            name += f"_{short_digest(key)}"  # or keys in Chinese would differ only in length
        labels.setdefault(f"__meta_nodestate_meta_{name}", meta.get(name, meta[key]))
    return labels


ROUTES: Final = (
    Route(
        READS,
        "/v1/nodes/prometheus",
        "nodes.prometheus",
        list_targets,
        NODE_READ,
        read_of(
            "List nodes as targets of Prometheus",
            list[TargetGroup],
            Parameter(
                "port",
                "The port of each target; without it, a target is only an address.",
                integer(minimum=1, maximum=PORT_MAX),
            ),
            FILTER,
        ),
    ),
)
