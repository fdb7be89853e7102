"""Node rules, which close the nodes whose condition is unhealthy."""

from collections.abc import Mapping
from typing import Any, Final

from nodestate.client.messages import Repeat, path_of
from nodestate.client.reads import NOW, Query, Reading, nonempty_strings
from nodestate.client.times import Time, time_text, with_plain_times
from nodestate.client.transport import Part
from nodestate.model.node_rule import Budget, NodeRule
from nodestate.wire.node_rules import RuleStatus, RuleTrial

Rules = list[NodeRule]

TRIAL_TIMEOUT_S: Final = 40.0
"""The time-out of `test`: twice the time for which a server may work on that request."""


def _cas(index: int | None) -> dict[str, str]:
    return {} if index is None else {"cas": str(index)}


class NodeRules(Part):
    """The rules that close unhealthy nodes.

    With `cas`, a change is made only if the rule's `ModifyIndex` has that value. `cas=0`
    requires that the rule does not exist yet.
    """

    def list(self, query: Query = NOW) -> Reading[Rules]:
        """List the rules, sorted by name."""
        return self._calls.read(path_of("node-rules"), Rules, query)

    def read(self, name: str, query: Query = NOW) -> Reading[NodeRule]:
        """Read one rule."""
        return self._calls.read(path_of("node-rule", name), NodeRule, query)

    def status(self, name: str, query: Query = NOW) -> Reading[RuleStatus]:
        """Read what a rule is doing about each node."""
        return self._calls.read(path_of("node-rule", name, "status"), RuleStatus, query)

    async def put(
        self,
        name: str,
        rule: NodeRule | Mapping[str, Any],
        *,
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> None:
        """Create or replace a rule, given as a `NodeRule` or as a mapping in the API's JSON.

        In a mapping, a duration may be a `timedelta`.
        """
        await self._calls.change(
            path_of("node-rule", name),
            with_plain_times(rule),
            parameters=_cas(cas),
            key=idempotency_key,
        )

    async def test(
        self, name: str, rule: NodeRule | Mapping[str, Any], *, since: Time = ""
    ) -> RuleTrial:
        """Replay the history to show what a rule would have done; nothing is changed."""
        reply = await self._calls.change(
            path_of("node-rule", name, "test"),
            with_plain_times(rule),
            parameters=nonempty_strings(since=time_text(since)),
            repeat=Repeat.HARMLESS,
            timeout_s=TRIAL_TIMEOUT_S,
        )
        return reply.decoded(RuleTrial)

    async def resume(
        self, name: str, *, cas: int | None = None, idempotency_key: str = ""
    ) -> None:
        """Resume a rule that was suspended because too many of its nodes were unhealthy."""
        path = path_of("node-rule", name, "resume")
        await self._calls.change(path, parameters=_cas(cas), key=idempotency_key)

    async def delete(
        self, name: str, *, cas: int | None = None, idempotency_key: str = ""
    ) -> None:
        """Delete a rule, and release its holds."""
        await self._calls.change(
            path_of("node-rule", name),
            method="DELETE",
            parameters=_cas(cas),
            key=idempotency_key,
        )

    def budget(self, query: Query = NOW) -> Reading[Budget]:
        """Read the limit on how many nodes all rules together may keep closed."""
        return self._calls.read(path_of("node-rules", "budget"), Budget, query)

    async def set_budget(
        self, *, nodes: int = 0, percent: int = 0, idempotency_key: str = ""
    ) -> None:
        """Limit the nodes that all rules together keep closed; 0 is no limit.

        `percent` is a share of the nodes. If both limits are given, the lower one counts.
        """
        body = Budget(nodes=nodes, percent=percent)
        await self._calls.change(
            path_of("node-rules", "budget"), body, key=idempotency_key
        )
