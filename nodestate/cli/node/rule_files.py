"""Files that describe a node rule: HCL, or JSON as the API takes it."""

from pathlib import PurePath
from typing import Final

from nodestate.cli.session import STANDARD_INPUT, Session
from nodestate.cli.specifications import Sent, labelled, read_block, read_specification
from nodestate.languages.hcl.tree import Body
from nodestate.model.decoding import value_at
from nodestate.model.node_rule import NodeRule

_FORM: Final = 'expected: node_rule "name" { condition = "disk" … }'


def read_rule(session: Session, path: str) -> tuple[str, Sent]:
    """Return the name and the JSON of the rule in a file; the servers validate the rule.

    The name is taken from `-name`, else from the file's content, else from the file's name.
    """
    sent: Sent = read_specification(session, path, dict, _rule)
    of_file = "" if path == STANDARD_INPUT else PurePath(path).name.partition(".")[0]
    name = session.args.name or value_at(sent, "Name") or of_file
    if not name or not isinstance(name, str):
        raise session.refuse('The rule has no name: give -name, or "Name" in the file')
    return name, {key: one for key, one in sent.items() if key.lower() != "name"}


def _rule(body: Body) -> Sent:
    block, named = labelled(body, "node_rule", _FORM)
    return read_block(block, NodeRule, named)
