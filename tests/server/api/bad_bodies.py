"""Hypothesis strategies for bad request bodies: valid ones with a part replaced, and junk."""

import json

from hypothesis import strategies as st

from tests.build import node_body

KEYS = (
    *node_body(),
    *("Node", "Nodes", "NodeEvents", "DrainSpec", "Eligibility"),
)
WORDS = (
    *("", "0", "1", "-1", "1s", "true", "maybe", "global", "zz", "f7", "----", "null"),
    *(
        'Name == "x"',
        "(((",
        "Meta[",
        'Name matches "(a+)+$"',
        "%00",
        "18446744073709551615",
    ),
)
scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**70), 2**70)
    | st.floats(allow_nan=True)
    | st.text(max_size=40)
    | st.sampled_from(WORDS)
)
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.text(max_size=8) | st.sampled_from(KEYS), inner, max_size=4
        )
    ),
    max_leaves=8,
)


@st.composite
def spoilt(draw, body):
    """Draw a copy of `body` in which one value is replaced by arbitrary JSON."""
    copy = json.loads(json.dumps(body))
    places = list(places_in(copy))
    if places:
        holder, key = draw(st.sampled_from(places))
        holder[key] = draw(values)
    return json.dumps(copy).encode("utf-8", "surrogatepass")


def places_in(value):
    """Yield `(container, key)` for every value nested in a JSON list or object."""
    keys = range(len(value)) if isinstance(value, list) else list(value)
    for key in keys:
        yield value, key
        if isinstance(value[key], dict | list):
            yield from places_in(value[key])


junk = (
    st.just(b"")
    | values.map(lambda value: json.dumps(value).encode("utf-8", "surrogatepass"))
    | st.binary(max_size=200)
    | st.integers(1, 2000).map(lambda depth: b"[" * depth)
    | st.integers(1, 2000).map(lambda depth: b'{"Node":' * depth)
)
