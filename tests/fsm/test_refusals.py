"""Tests the exact code and reason of refusals about jobs, namespaces and deployments.

Callers and scripts match on them.
"""

from functools import partial

import pytest
from msgspec.structs import replace

from nodestate.model import command as commands
from nodestate.model.batch import PAYLOAD_BYTES_MAX, Parameterized, Periodic
from nodestate.model.job import JobKey, JobType, Scaling
from nodestate.model.namespace import Namespace, NamespaceCapabilities
from nodestate.model.node import NetworkResource
from nodestate.model.outcome import Accepted, Refused
from nodestate.model.text import fault_list
from tests.build import group, job
from tests.fsm.entries import SEED, START_NS
from tests.fsm.pooling import put_variable
from tests.fsm.work import WorkLog, register_job, stop_job
from tests.planning.rolling import updating

BATCH = partial(job, type=JobType.BATCH)
CLOCK = Periodic(specs=("* * * * *",))
FORM = Parameterized(payload="required", meta_required=("a", "b"), meta_optional=("c",))
FILLED = {"payload": b"x", "meta": {"a": "", "b": ""}}
BOUNDED = group(scaling=Scaling(min=2, max=4))


def about(kind, job_id, namespace="default", **fields):
    if "seed" in kind.__struct_fields__:
        fields["seed"] = SEED
    return kind(at_ns=START_NS, key=JobKey((namespace, job_id)), **fields)


def scale(job_id, count, name="g", **fields):
    return about(commands.ScaleJob, job_id, group=name, count=count, **fields)


def dispatch(job_id, child_id="child", **fields):
    sent = {"payload": b"", "meta": {}} | fields
    return about(commands.DispatchJob, job_id, child_id=child_id, **sent)


def namespace(name, **limits):
    made = Namespace(name=name, capabilities=NamespaceCapabilities(**limits))
    return commands.UpsertNamespace(at_ns=START_NS, namespace=made)


def delete_namespace(name):
    return commands.DeleteNamespace(at_ns=START_NS, name=name, region="eu")


def driven(*drivers):
    tasks = (replace(group().tasks[0], name=one, driver=one) for one in drivers)
    return register_job(job("j", group(tasks=tuple(tasks)), namespace="strict"))


def networked(*groups):
    return register_job(job("j", *groups, namespace="strict"))


def mode(name):
    return NetworkResource(mode=name)


def workshop():
    return WorkLog(
        register_job(job("web", BOUNDED)),
        register_job(job("web", BOUNDED, priority=60)),
        register_job(job("large", group(count=49_990), group("h", 5))),
        register_job(job("logs", group(count=1), type=JobType.SYSTEM)),
        register_job(BATCH("clock", periodic=CLOCK)),
        register_job(BATCH("still", periodic=CLOCK, stop=True)),
        register_job(BATCH("form", parameterized_job=FORM)),
        register_job(
            BATCH("bare", parameterized_job=Parameterized(payload="forbidden"))
        ),
        register_job(BATCH("shut", parameterized_job=FORM, stop=True)),
        dispatch("form", "form/dispatch-1", **FILLED),
        namespace(
            "strict", enabled_task_drivers=("exec",), enabled_network_modes=("bridge",)
        ),
        namespace("kept"),
        put_variable("db", "kept"),
        register_job(job("web", namespace="busy", region="us")),
        register_job(BATCH("clock", periodic=CLOCK, namespace="gone")),
        stop_job(JobKey(("gone", "clock"))),
        delete_namespace("gone"),
    )


@pytest.fixture(scope="module")
def log():
    return workshop()


NO_NAMESPACE = 'job "clock" is in nonexistent namespace "gone"'
NOT_STRICT = 'not allowed in namespace "strict"'
INVALID = {
    "total count was greater than job_max_count: 50001 > 50000": [
        scale("large", 11, "h"),
        register_job(job("large", group(), group("new", 11)), keeps_counts=True),
    ],
    "cannot update periodic job to being non-periodic": [register_job(BATCH("clock"))],
    "cannot update non-parameterized job to being parameterized": [
        register_job(BATCH("clock", periodic=CLOCK, parameterized_job=FORM))
    ],
    "field 'Dispatched' is read-only": [register_job(BATCH("form/dispatch-1"))],
    "can't revert to current version": [about(commands.RevertJob, "web", version=1)],
    'task group "x" specified for scaling does not exist in job': [
        scale("web", 3, "x")
    ],
    "scaling action count can't be negative": [scale("web", -1)],
    'jobs of type "system" can only be scaled between 0 and 1': [scale("logs", 2)],
    "group count was less than scaling policy minimum: 1 < 2": [scale("web", 1)],
    "group count was greater than scaling policy maximum: 5 > 4": [scale("web", 5)],
    NO_NAMESPACE: [scale("clock", 1, namespace="gone")],
    fault_list([NO_NAMESPACE]): [
        about(commands.RevertJob, "clock", "gone", version=0),
        register_job(
            BATCH("clock", periodic=CLOCK, namespace="gone"), needs_namespace=True
        ),
    ],
    "can't evaluate periodic job": [about(commands.EvaluateJob, "clock")],
    "can't evaluate parameterized job": [about(commands.EvaluateJob, "form")],
    "can't force launch non-periodic job": [about(commands.ForceLaunch, "web")],
    'Specified job "web" is not a parameterized job': [dispatch("web")],
    'Specified job "form/dispatch-1" is not a parameterized job': [
        dispatch("form/dispatch-1")
    ],
    "Payload is not provided but required by parameterized job": [dispatch("form")],
    "Payload provided but forbidden by parameterized job": [
        dispatch("bare", payload=b"x")
    ],
    "Payload exceeds maximum size; 16385 > 16384": [
        dispatch("form", payload=bytes(16385))
    ],
    "Dispatch request included unpermitted metadata keys: [x y]": [
        dispatch("form", payload=b"x", meta=dict.fromkeys("ycxa", ""))
    ],
    "Dispatch did not provide required meta keys: [a b]": [
        dispatch("form", payload=b"x", meta={"c": ""})
    ],
    "can not delete default namespace": [delete_namespace("default")],
    fault_list([f'used task driver "java" is {NOT_STRICT}']): [driven("exec", "java")],
    fault_list([f'used task drivers ["java" "qemu"] are {NOT_STRICT}']): [
        driven("java", "qemu")
    ],
    fault_list([f'used group network mode "host" is {NOT_STRICT}']): [
        networked(group(network=mode(""))),
        networked(
            group(networks=[mode("bridge")]), group("h", networks=[mode("host")])
        ),
    ],
}
NOT_FOUND = {
    'job "none" not found': [
        scale("none", 1),
        about(commands.RevertJob, "none", version=0),
    ],
    'job "web" in namespace "default" at version 7 not found': [
        about(commands.RevertJob, "web", version=7),
        about(commands.SetJobStability, "web", version=7, is_stable=True),
    ],
    "job not found": [about(commands.ForceLaunch, "none")],
    "parameterized job not found": [dispatch("none")],
    "deployment not found": [commands.FailDeployment(at_ns=1, id="none", seed=SEED)],
    'namespace "none" does not exist': [put_variable("db", "none")],
}
CONFLICT = {
    "Current job has version 1; enforcing version 0": [
        about(commands.RevertJob, "web", version=0, prior_version=0)
    ],
    "Enforcing job modify index 7: job exists with conflicting job modify index: 1002": [
        scale("web", 3, enforced_index=7)
    ],
    'force launch for job "still" failed: '
    'can\'t force run non-tracked job "still" (default)': [
        about(commands.ForceLaunch, "still")
    ],
    'Specified job "shut" is stopped': [dispatch("shut")],
    'job "web" already exists': [dispatch("bare", "web")],
    fault_list(['namespace "busy" has non-terminal jobs in regions: [us]']): [
        delete_namespace("busy")
    ],
    fault_list(
        ['namespace "kept" has variables associated with it in regions: [eu]']
    ): [delete_namespace("kept")],
    'the state still has version 0 of job "web": purge the job, let its allocations and '
    "children end, and collect the garbage (system gc)": [
        about(commands.EraseJob, "web")
    ],
}


@pytest.mark.parametrize(
    ("code", "reasons"),
    [("invalid", INVALID), ("not_found", NOT_FOUND), ("conflict", CONFLICT)],
    ids=["invalid", "not_found", "conflict"],
)
def test_each_refused_job_command_has_its_expected_reason(log, code, reasons):
    for reason, refused in reasons.items():
        for command in refused:
            assert log.refuse(command) == Refused(code, reason)


def test_job_commands_exactly_at_a_limit_are_accepted():
    log = workshop()

    for command in (
        scale("large", 10, "h"),
        register_job(job("large", group(), group("new", 10)), keeps_counts=True),
        scale("logs", 0),
        scale("logs", 1),
        scale("web", 2, enforced_index=1002),
        dispatch("form", **FILLED | {"payload": bytes(PAYLOAD_BYTES_MAX)}),
        networked(group(networks=[mode("bridge")], network=mode("host"))),
    ):
        log.accept(command)


def test_each_refused_deployment_command_has_its_expected_reason():
    cluster = updating(canary=2)
    id_, old = cluster.deployment.id, cluster.instances()[0].id
    cluster.judge(cluster.canaries()[0])
    health = partial(cluster.ask, commands.SetAllocationHealth)

    assert [health(), health(healthy_ids=("x",)), health(unhealthy_ids=(old,))] == [
        Refused("invalid", "must specify at least one healthy/unhealthy allocation ID"),
        Refused("invalid", 'unknown alloc "x"'),
        Refused("invalid", f'alloc "{old}" is not part of deployment "{id_}"'),
    ]
    assert cluster.ask(commands.PromoteDeployment, groups=("web", "x")) == Refused(
        "conflict", fault_list(['Task group "web" has 1/2 healthy allocations'])
    )
    assert cluster.ask(commands.ScaleJob, group="web", count=5) == Refused(
        "invalid", "job scaling blocked due to active deployment"
    )

    assert isinstance(cluster.ask(commands.FailDeployment), Accepted)
    assert [
        cluster.ask(commands.PauseDeployment, is_paused=True),
        cluster.ask(commands.PauseDeployment, is_paused=False),
        cluster.ask(commands.PromoteDeployment, is_all=True),
        cluster.ask(commands.FailDeployment),
        health(healthy_ids=(old,)),
    ] == [
        Refused("conflict", f"can't {verb} terminal deployment")
        for verb in (
            "pause",
            "resume",
            "promote",
            "fail",
            "set health of allocations for a",
        )
    ]
