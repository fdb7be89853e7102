"""Builds an import's report: what is imported, what is lost, and which allocations are at risk."""

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from nodestate.acl.job_paths import owner_of
from nodestate.acl.policies import parse_policy
from nodestate.acl.rules import doubts_about
from nodestate.acl.tasks import Claims
from nodestate.config.settings import ServerConfig
from nodestate.errors import RequestError
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.jobspec.agent_support import (
    REASON_LENGTH_MAX,
    is_nomad_agent,
    why_unsupported,
)
from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.later_fields import ignored_parts, later_demands
from nodestate.jobspec.rules import faults_of
from nodestate.languages.cron import LOCAL, weekday_difference
from nodestate.model.acl import ACLPolicy
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import DEPLOYMENT_RUNNING
from nodestate.model.job import Job, JobStatus, JobVersionKey, TaskGroup, version_key
from nodestate.model.node import Record
from nodestate.model.text import format_duration

NAMES_MAX: Final = 1000
"""The maximum number of records that one finding names."""
FINDINGS_MAX: Final = 1000
"""The maximum number of distinct findings in a list; all further ones are counted under "more"."""

NOMAD: Final = "Nomad"
NODESTATE: Final = "nodestate"

_COUNTED: Final[dict[str, Table[Any, Any]]] = {
    "nodes": State.nodes,
    "node pools": State.node_pools,
    "namespaces": State.namespaces,
    "jobs": State.jobs,
    "job versions": State.job_versions,
    "job sources": State.job_sources,
    "allocations": State.allocations,
    "evaluations": State.evaluations,
    "deployments": State.deployments,
    "scaling policies": State.scaling_policies,
    "scaling histories": State.scaling_events,
    "periodic launches": State.launch_cursors,
    "services": State.services,
    "variables": State.variables,
    "ACL policies": State.acl_policies,
    "ACL roles": State.acl_roles,
    "ACL tokens": State.acl_tokens,
}
_READS_VARIABLES: Final = re.compile(r"\bnomadVar")
_NEEDS_TOKEN: Final = re.compile(r"\bnomad(?:Var|Service)")
_POSITION: Final = re.compile(r"\[[^]]*\]")
_LIST_HEAD: Final = re.compile(r"\d+ errors? occurred:\s+\*")
_VITAL_FIELDS: Final = (".Identities", ".Identity", ".Consul")
"""Fields without which a task loses a token or its Consul namespace."""


class Finding(Record, frozen=True, kw_only=True):
    """One line of the report: `what` is affected and `why`, for `count` records.

    `names` names up to `NAMES_MAX` of those records.
    """

    what: str
    why: str
    count: int = 0
    names: tuple[str, ...] = ()


class Risk(Record, frozen=True, kw_only=True):
    """A live allocation whose tasks may be killed, or could not be replaced."""

    id: str
    name: str
    namespace: str
    node_name: str
    why: str


class Report(Record, frozen=True, kw_only=True):
    """The report of an import: how many records it has, what is lost, and what is at risk.

    `losses` and `risks` block the import unless the user forces it; `notes` do not.
    """

    source: str
    snapshot_index: int
    counts: dict[str, int]
    losses: tuple[Finding, ...] = ()
    risks: tuple[Risk, ...] = ()
    notes: tuple[Finding, ...] = ()

    @property
    def is_safe(self) -> bool:
        return not (self.losses or self.risks)


class Findings:
    """Collects findings, and merges those with the same `what` and `why` into one with a count."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, str], tuple[int, dict[str, None]]] = {}

    def add(self, what: str, why: str, name: str = "") -> None:
        key = what, why
        if key not in self._found and len(self._found) >= FINDINGS_MAX:
            key = "more", "there are too many kinds to list"
        count, names = self._found.get(key, (0, {}))
        if name in names:
            return
        if name and len(names) < NAMES_MAX:
            names[name] = None
        self._found[key] = count + 1, names

    def all(self) -> tuple[Finding, ...]:
        return tuple(
            Finding(what=what, why=why, count=count, names=tuple(names))
            for (what, why), (count, names) in self._found.items()
        )


class Review:
    """Collects the losses, risks and notes during an import, and makes the `Report` of them."""

    def __init__(self) -> None:
        self.losses = Findings()
        self.notes = Findings()
        self.risks: list[Risk] = []
        self.lost_variables: set[str] = set()
        """The namespaces with a variable that cannot be read after the import."""
        self.dropped_fields: dict[JobVersionKey, list[str]] = {}
        """By job version, the paths of its dropped fields, such as `Job.TaskGroups[0].Consul`."""
        self._refused_policies: list[ACLPolicy] = []

    def add_risk(self, allocation: Allocation, why: str) -> None:
        if not allocation.is_terminal:
            self.risks.append(
                Risk(
                    id=allocation.id,
                    name=allocation.name,
                    namespace=allocation.namespace,
                    node_name=allocation.node_name,
                    why=why,
                )
            )

    def report(self, state: State, source: str, snapshot_index: int) -> Report:
        """Check the finished state for losses and risks, and return the import's whole report."""
        if source == NOMAD:
            self._review_policies(state)
            self._review_jobs(state)
            self._review_timetables(state)
        self._review_deadlines(state)
        self._review_allocations(state, source)
        if state.scheduler.pause_eval_broker:
            self.notes.add(
                "scheduler",
                "it is paused, and places nothing until PauseEvalBroker is turned off",
            )
        return Report(
            source=source,
            snapshot_index=snapshot_index,
            counts={noun: table.count(state) for noun, table in _COUNTED.items()},
            losses=self.losses.all(),
            risks=tuple(sorted(self.risks, key=lambda one: (one.namespace, one.name))),
            notes=self.notes.all(),
        )

    def _review_policies(self, state: State) -> None:
        for name, policy in state.acl_policies.items():
            try:
                parsed = parse_policy(policy.rules)
            except RequestError as error:
                why = f"their tokens are refused until they are corrected: {one_line(str(error))}"
                self.losses.add("ACL policies", why, name)
                self._refused_policies.append(policy)
                continue
            for doubt in doubts_about(policy, parsed):
                self.notes.add("ACL policies", doubt, name)

    def _review_jobs(self, state: State) -> None:
        """Report invalid jobs, and dropped fields of versions that are current or still run."""
        for job in state.jobs.values():
            if job.status is not JobStatus.DEAD and (faults := faults_of(job)):
                why = f"they could not be submitted here: {one_line(faults[0])}"
                self.losses.add("jobs", why, "/".join(job.key))
        live = (one for one in state.allocations.values() if not one.is_terminal)
        in_use = {one.version_key for one in live}
        in_use.update(map(version_key, state.jobs.values()))
        for version, fields in sorted(self.dropped_fields.items()):
            for field in fields if version in in_use else ():
                self.losses.add(
                    f"field {_POSITION.sub('', field)}",
                    "it has no effect here",
                    "/".join(version.job_key),
                )

    def _review_timetables(self, state: State) -> None:
        for job in state.jobs.values():
            periodic, name = job.periodic, "/".join(job.key)
            if periodic is None or not periodic.enabled or job.stop:
                continue
            if periodic.time_zone == LOCAL:
                why = "their time zone Local is the zone of the server that leads here"
                self.notes.add("periodic jobs", why, name)
            for text in filter(None, map(weekday_difference, periodic.all_specs)):
                why = f"they launch on other days: {one_line(text)}"
                self.notes.add("periodic jobs", why, name)

    def _review_deadlines(self, state: State) -> None:
        for _, node in state.draining_nodes():
            self.notes.add(
                "drains", "their deadlines run on while no server runs", node.name
            )
        for deployment in state.deployments.values():
            if deployment.status == DEPLOYMENT_RUNNING:
                self.notes.add(
                    "running deployments",
                    "they fail if their progress deadline passes while no server runs",
                    "/".join(deployment.job_key),
                )

    def _review_allocations(self, state: State, source: str) -> None:
        verdicts: dict[tuple[JobVersionKey, str], str] = {}
        for allocation in state.allocations.values():
            if allocation.is_terminal or allocation.node_key not in state.nodes:
                continue
            key = allocation.version_key, allocation.task_group
            if key not in verdicts:
                verdicts[key] = self._review_group(
                    state, state.job_of(allocation), key[1], source
                )
            if verdicts[key]:
                self.add_risk(allocation, verdicts[key])
            elif source == NOMAD and not allocation.allocated_resources.tasks:
                self.add_risk(allocation, "it has no resources, so its agent fails it")

    def _review_group(
        self, state: State, job: Job | None, name: str, source: str
    ) -> str:
        """Return why a group's allocations are at risk, or `""`."""
        group = None if job is None else job.group(name)
        if job is None or group is None:
            return "its job has no such group"
        if limit_ns := group.on_disconnect.stop_on_client_after:
            self.notes.add(
                "groups",
                f"agents stop them after {format_duration(limit_ns)} without servers",
                f"{job.namespace}/{job.id}.{name}",
            )
        reasons = list(_unsupported(job, group)) if source == NOMAD else []
        in_group = f"Job.TaskGroups[{job.task_groups.index(group)}]."
        reasons += (
            f"its field {_POSITION.sub('', field.removeprefix(in_group))} is dropped"
            for field in self.dropped_fields.get(version_key(job), ())
            if field.startswith(in_group) and field.endswith(_VITAL_FIELDS)
        )
        if job.namespace in self.lost_variables and _calls(
            job, group, _READS_VARIABLES
        ):
            reasons.append("a template reads variables, which cannot be decrypted")
        owner = job.namespace, owner_of(state, job)
        reasons += (
            f"a template needs its task's token, which the policy {policy.name!r} makes unusable"
            for policy in self._refused_policies
            if any(
                Claims(*owner, name, one.name, "").fits(policy) for one in group.tasks
            )
            and _calls(job, group, _NEEDS_TOKEN)
        )
        return "; ".join(dict.fromkeys(reasons))


def one_line(fault: str) -> str:
    """Return a validation error as one short line, without Nomad's "N errors occurred" headings."""
    return " ".join(_LIST_HEAD.sub("", fault).split())[:REASON_LENGTH_MAX]


def _unsupported(job: Job, group: TaskGroup) -> Iterator[str]:
    if reason := why_unsupported(job, group):
        yield reason
    yield from later_demands(job, group).values()
    yield from ignored_parts(job, group)
    if any(one.type == "csi" for one in (group.volumes or {}).values()):
        yield "it has a CSI volume, and CSI is not supported"


def _calls(job: Job, group: TaskGroup, functions: re.Pattern[str]) -> bool:
    """Say whether any template of the group may call a function that `functions` matches.

    A template that comes from a file cannot be inspected, so it counts as calling one.
    """
    view = blocks_of(job)
    templates = (one for task in group.tasks for one in view.of(group, task).templates)
    return any(
        one.source_path or functions.search(one.embedded_tmpl) for one in templates
    )


def with_settings(report: Report, state: State, config: ServerConfig) -> Report:
    """Return the report, plus the losses from server settings that do not fit the cluster."""
    losses = Findings()
    if state.acl_tokens and config.acl_enabled is False:
        losses.add("access control", "the cluster has tokens, but acl_enabled is off")
    for node in state.ordinary_nodes.values() if not config.rpc else ():
        if is_nomad_agent(node) and not node.is_silent:
            losses.add(
                "nodes", "their agents cannot connect: rpc is not set", node.name
            )
    for region in sorted({job.region for job in state.jobs.values()} - {config.region}):
        losses.add(
            "region",
            f"the cluster's is {region!r}, but region is set to {config.region!r}",
        )
    return msgspec.structs.replace(report, losses=(*losses.all(), *report.losses))
