"""Builds commands for node pools, namespaces, variables, settings and job launches.

`pool_commands` is a log that goes through them.
"""

from msgspec.structs import replace

from nodestate.formats.secret import Secret
from nodestate.model.batch import LaunchCursor, Parameterized, Periodic
from nodestate.model.command import (
    DeleteNamespace,
    DeleteNodePools,
    DeleteVariable,
    DispatchJob,
    ForceLaunch,
    Launch,
    LaunchJobs,
    PutVariable,
    RaiseVersion,
    UpdateSetting,
    UpsertNamespace,
    UpsertNodePools,
)
from nodestate.model.job import JobSource, JobType
from nodestate.model.namespace import Namespace
from nodestate.model.node import NodePool
from nodestate.model.settings import FIRST_INDEX, AutopilotSettings, SchedulerSettings
from nodestate.model.variable import Variable
from nodestate.model.versions import LATEST_VERSION
from tests.build import job
from tests.fsm.entries import N3, START_NS, register, registration
from tests.fsm.work import W2, instance, register_job, update_services

SOURCE = JobSource(
    format="hcl2",
    source=Secret("job"),
    variables=Secret(""),
    variable_flags={"a": Secret("b")},
)
CURSOR = LaunchCursor(namespace="default", job_id="clock", after_s=1, create_index=1)
CLOCK = job("clock", type=JobType.BATCH, periodic=Periodic(specs=("@yearly",)))
PRINT = job("print", type=JobType.BATCH, parameterized_job=Parameterized())


def raise_version(version=LATEST_VERSION):
    return RaiseVersion(at_ns=START_NS, version=version)


def update_setting(setting, **fields):
    return UpdateSetting(at_ns=START_NS, setting=setting, **fields)


def put_pools(*names, **fields):
    pools = tuple(NodePool(name=name, **fields) for name in names)
    return UpsertNodePools(at_ns=START_NS, pools=pools)


def delete_pools(*names):
    return DeleteNodePools(at_ns=START_NS, names=names)


def put_namespace(name, **fields):
    return UpsertNamespace(at_ns=START_NS, namespace=Namespace(name=name, **fields))


def put_variable(path, namespace="default", cas_index=None):
    variable = Variable(namespace=namespace, path=path, key_id="k", ciphertext=b"\xff")
    return PutVariable(at_ns=START_NS, variable=variable, cas_index=cas_index)


def delete_namespace(name):
    return DeleteNamespace(at_ns=START_NS, name=name)


def launch(cursor, at_s):
    launches = (Launch(cursor, at_s),)
    return LaunchJobs(at_ns=START_NS, launches=launches, seed=b"%d" % at_s)


def force_launch(of=CLOCK, seed=b"force"):
    return ForceLaunch(at_ns=START_NS, key=of.key, seed=seed)


def dispatch(of=PRINT, name="1", **fields):
    known = {"child_id": f"{of.id}/dispatch-{name}", "payload": b"", "meta": {}}
    return DispatchJob(at_ns=START_NS, key=of.key, seed=b"", **(known | fields))


def pool_commands(log):
    """Yield every kind of command about pools, namespaces and settings, with effect and without."""
    yield put_pools("early")
    yield update_setting(AutopilotSettings(cleanup_dead_servers=True))
    yield raise_version()
    yield raise_version()
    yield put_pools("gpu", "arm", description="machines", meta={"b": "2", "a": "1"})
    yield put_pools("gpu", description="machines with GPUs", meta={})
    yield put_pools("new", "default")
    yield register(registration(N3, node_pool="edge"))
    yield register_job(job("pooled", node_pool="arm"))
    yield register_job(job("nowhere", node_pool="moon"))
    yield delete_pools("arm")
    yield delete_pools("gpu", "edge")
    yield delete_pools("gpu", "gpu")
    yield delete_pools("gpu")
    yield delete_pools("all")
    services = update_services(instance("a-2", tags=("b", "a")), node_key=W2)
    yield replace(services, seen_index=1, server_id="server1")
    yield put_namespace("ops", meta={"b": "2", "a": "1"})
    yield put_namespace("dev")
    yield replace(register_job(job("written", namespace="ops")), source=SOURCE)
    yield put_variable("a/b", "ops")
    yield put_variable("a/b", "ops", cas_index=0)
    yield put_variable("a", "dev")
    yield delete_namespace("dev")
    yield DeleteVariable(at_ns=START_NS, key=("dev", "a"))
    yield delete_namespace("dev")
    yield delete_namespace("default")
    yield register_job(CLOCK)
    yield launch(CURSOR, 2)
    yield launch(*log.state.launch_cursors.values(), START_NS // 10**9 + 1)
    yield force_launch()
    yield register_job(replace(CLOCK, stop=True))
    yield register_job(CLOCK)
    yield register_job(PRINT)
    yield dispatch(payload=b"x", idempotency_token="once")
    yield update_setting(
        AutopilotSettings(server_stabilization_time=1, max_trailing_logs=9)
    )
    yield update_setting(SchedulerSettings(scheduler_algorithm="spread"))
    yield update_setting(
        SchedulerSettings(), is_index_enforced=True, enforced_index=FIRST_INDEX
    )
