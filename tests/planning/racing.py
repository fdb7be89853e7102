"""A test cluster in which the state changes between a decision of the leader and its entry."""

from msgspec.structs import replace

from nodestate.model.command import ConditionReport, EmitNodeEvents, SetConditions
from nodestate.model.node import NodeEvent
from tests.planning.clusters import SECRET
from tests.planning.doubting import Doubting


class Racing(Doubting):
    """Applies one function of `behind` between each of the next plans and its entry.

    If the cluster `is_busy`, every node is also written behind every plan, in ways that change
    nothing for the scheduler.
    """

    behind = ()
    is_busy = False

    def propose(self, scheduling, command):
        if self.behind:
            change, *self.behind = self.behind
            change(self)
        self.write_nodes()
        super().propose(scheduling, command)

    def write_nodes(self):
        for key, node in list(self.state.nodes.items()) if self.is_busy else ():
            report = ConditionReport("load", healthy=True, message=str(self.index))
            self.accept(SetConditions(at_ns=self.now_ns, key=key, reports=(report,)))
            events = tuple(NodeEvent(message=str(number)) for number in range(10))
            self.accept(
                EmitNodeEvents(
                    at_ns=self.now_ns, key=key, secret_sha256=SECRET, events=events
                )
            )
            assert self.state.nodes[key].modify_index > node.modify_index

    def change_node(self, number, **fields):
        """Register a node again with other fields, as its agent would."""
        return self.add(replace(self.state.nodes[self.key(number)], **fields))
