"""Flaws of rolling updates."""

from cluster.checkers.rollouts import ROLLOUTS
from cluster.checkers.settled import REST
from cluster.flaws.catalogue import Patches, flaw
from cluster.generator import WORK
from nodestate.fsm import deployments, plans
from nodestate.planning.rollouts import Rollout


@flaw(ROLLOUTS, WORK, 60)
def updates_without_counting_what_is_down(patch: Patches) -> None:
    """An update replaces `max_parallel` at each look, though others are still starting."""
    patch.put(Rollout, "_to_replace", lambda _, limit, __, old: old[: max(1, limit)])
    patch.put(plans, "over_budget", lambda *_: [])


@flaw(REST, WORK, 60)
def ignores_health_reports(patch: Patches) -> None:
    """No evaluation follows when an allocation of a deployment becomes healthy."""
    patch.put(deployments, "_has_unseen_health", lambda *_: False)
