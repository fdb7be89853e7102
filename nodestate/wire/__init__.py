"""Defines the bodies of the API's requests and answers, each once.

Servers, clients, the command line and the OpenAPI document all use these classes. They
know nothing of HTTP. Keys are Nomad's, derived from the field names. Records that are sent
as they are (`Node`, `Job`, `Evaluation`, policies, roles) are in `nodestate.model`.

Beside the bodies are the rules that servers and tools must apply alike: `sent_nodes`,
`external_nodes` and `sizes` check a registration, `node_shapes` gives a node the form in which it is
read or filtered, and `problems` has an error answer.

- A server writes every field of an answer, except a field that is `Annotated` with
  `MAY_BE_ABSENT` and has the value `ABSENT`.
- A client ignores unknown keys, and missing keys have defaults: the servers may be older or
  newer than the client.
- The class of a request body usually has the suffix `Sent`, and all of its fields are optional.
  A body without its `decisive_key` means something else, so it may have no unknown key at all,
  not even an empty one.
- The first sentence of a class's docstring is published in the OpenAPI document. So are the
  docstrings of the fields in `nodes`; `server.api.field_texts` says which records share them.

A *closed* node is ineligible for new work, and an *open* node is eligible. A *hold* keeps a node
closed on behalf of an owner. A silent node is *in doubt* while the servers suspect the network
rather than the node, and wait for the node to return.
"""

from typing import Any, Final

import msgspec

ABSENT: Final[Any] = msgspec.UNSET
"""The value of a field that is left out of an answer, whatever the field's type."""
MAY_BE_ABSENT: Final = msgspec.Meta(extra={"may_be_absent": True})
