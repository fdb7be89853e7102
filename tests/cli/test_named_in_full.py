"""Tests, for all commands, that neither a prefix nor an empty value chooses what is changed."""

import json

import pytest

from nodestate.cli.catalog import all_commands
from tests.cli.conftest import run_at, run_command
from tests.scripted_server import Answer
from tests.server.api.conftest import running_api
from tests.server.api.leading import running_site, service
from tests.server.api.working import submit

MAY_BE_EMPTY = {
    "m", "message", "description", "source", "token", "tls-server-name", "t", "page-token",
    "job dispatch -id-prefix-template",
    "acl token create -name", "acl token update -name",
    "node register -class", "node register -node-address", "node register -http-addr",
    *(
        f"node {verb} -{flag}"
        for verb in ("agent", "install")
        for flag in (
            "class", "dns", "consul-api", "reserved-ports", "docker-allow-caps",
            "docker-allow-devices", "docker-allow-log-drivers", "docker-allow-runtimes",
        )
    ),
    "simulate-agents -driver", "simulate-agents -class", "simulate-agents -seed",
    "simulate-agents -name-prefix",
    "test -setup", "test -meanwhile",
}  # fmt: skip
"""The flags whose empty value means "none". No other may fall back to a default or to "all"."""

WRITES = [
    "job eval PARENT",
    "job stop -yes -purge JOB",
    "job start -yes STOPPED",
    "job restart -yes JOB",
    "job revert JOB 0",
    "job scale JOB 0",
    "job promote JOB",
    "job dispatch PARENT",
    "job periodic force PERIODIC",
    "job erase -yes JOB",
    "job action -job JOB flush",
    "alloc stop ALLOCATION",
    "alloc start ALLOCATION",
    "alloc restart ALLOCATION",
    "alloc restart -job JOB",
    "alloc signal ALLOCATION",
    "alloc signal -job JOB",
    "alloc exec ALLOCATION true",
    "alloc exec -job JOB true",
    "deployment promote DEPLOYMENT",
    "deployment fail DEPLOYMENT",
    "deployment pause DEPLOYMENT",
    "deployment resume DEPLOYMENT",
    "eval delete EVALUATION",
    "operator root keyring remove KEY",
]
"""The writes, with a word in capitals where they name a record. test_node_names.py has nodes."""


def test_only_flags_that_can_mean_none_may_be_empty():
    for words, command in all_commands().items():
        flags = command.parser()
        for flag in flags.declared.values():
            if flag.metavar and words != "agent":
                is_allowed = {flag.name, f"{words} -{flag.name}"} & MAY_BE_EMPTY
                expected = "" if is_allowed else f"-{flag.name}"
                assert flags.first_empty([f"-{flag.name}", ""]) == expected, words


@pytest.mark.sweep
@pytest.mark.parametrize(
    "words", [one for one in all_commands() if all_commands()[one].parser().places]
)
def test_an_empty_argument_is_refused(words):
    ran = run_command([*words.split(), ""])

    assert (ran.code, ran.err.startswith("Argument 1 is empty")) == (1, True)


@pytest.mark.parametrize(
    ("words", "empty"),
    [
        (["var", "purge", "-namespace", "", "app/db"], "-namespace"),
        (["node", "status", "-quiet", "-filter= "], "-filter"),
        (["acl", "token", "create", "-ttl="], "-ttl"),
        (["alloc", "signal", "0af996ed", ""], "Argument 2"),
        (["node", "purge", "--", "web1", ""], "Argument 2"),
    ],
)
async def test_an_empty_value_is_refused_before_any_request(
    scripted, run, words, empty
):
    ran = await run("", *words)

    assert (ran.code, ran.err.startswith(f"{empty} is empty")) == (1, True)
    assert not scripted.asked


@pytest.mark.parametrize(
    "flag", ["data-dir", "cluster-key-file", "acl-bootstrap-sha256"]
)
def test_a_server_refuses_an_empty_setting(flag):
    ran = run_command(["agent", "-check", f"-{flag}="])

    assert (ran.code, f"-{flag}" in ran.err) == (1, True)


@pytest.mark.parametrize(
    ("words", "arguments"),
    [
        ("alloc exec", ["0af996ed", "echo", ""]),
        ("var lock", ["locks/a", "echo", "-n=", ""]),
        ("node roll", ["web1", "--", "echo", "-filter=", ""]),
        ("up", ["-node", "--", "-class", ""]),
    ],
)
def test_the_words_of_another_program_may_be_empty(words, arguments):
    assert all_commands()[words].parser().first_empty(arguments) == ""


def test_every_write_that_names_a_job_or_its_work_is_listed():
    places = (
        "<job>",
        "<allocation>",
        "<deployment>",
        "<evaluation>",
        "<action>",
        "<key> ",
    )
    for words, command in all_commands().items():
        is_naming = any(one in f"{command.parser().places} " for one in places)
        if is_naming and command.does != "read":
            assert any(line.startswith(f"{words} ") for line in WRITES), words


@pytest.mark.slow
@pytest.mark.parametrize("namespace", ["default", "*"])
async def test_no_write_takes_a_prefix(namespace):
    async with running_site() as site:

        async def typing(line):
            environment = {"NODESTATE_NAMESPACE": namespace}
            ran = run_at(site.url, line, typed="y\n", environment=environment)
            return await site.serving(ran)

        await site.deploy(service())
        await site.deploy(service("2"))
        await submit(site.api, "print", Type="batch", ParameterizedJob={})
        await submit(site.api, "clock", Type="batch", Periodic={"Spec": "@yearly"})
        await submit(site.api, "stopped", Stop=True)
        for _ in range(2):
            await typing("operator root keyring rotate")
        await site.come_to_rest()

        async def short_id(listing, key="ID"):
            return json.loads((await typing(f"{listing} -json")).out)[0][key][:7]

        prefixes = {
            "JOB": "we",
            "PARENT": "prin",
            "PERIODIC": "cloc",
            "STOPPED": "stop",
            "ALLOCATION": await short_id("alloc status"),
            "DEPLOYMENT": await short_id("deployment list"),
            "EVALUATION": await short_id("eval list"),
            "KEY": await short_id("operator root keyring list", "KeyID"),
        }
        for line in WRITES:
            before = site.api.replica.applied_index

            ran = await typing(" ".join(prefixes.get(one, one) for one in line.split()))

            assert (ran.code, site.api.replica.applied_index) == (1, before), (
                line,
                ran,
            )


def test_var_lock_refuses_an_empty_command():
    ran = run_command(["var", "lock", "locks/a", ""])

    assert (ran.code, "and a <command>" in ran.err) == (1, True)


NO_ID = "3f1c7a52-09be-4c61-a1d3-5b8e2f6d9c04"
DESTROYS = """namespace "*" {
  variables {
    path "*" { capabilities = ["destroy"] }
  }
}"""


@pytest.fixture
async def manager():
    """Run commands with the management token, in a cluster that has the variable `app/db`."""
    async with running_api(acl_enabled=True) as api:
        secret = (await api.put("/v1/acl/bootstrap")).json["SecretID"]

        async def manager(line, **options):
            address, environment = (
                f"http://127.0.0.1:{api.port}",
                {"NOMAD_TOKEN": secret},
            )
            return await run_at(address, line, environment=environment, **options)

        await manager("var put app/db password=x")
        yield manager


@pytest.mark.parametrize(
    "line",
    [
        "var purge app/d",
        "var purge -check-index 0 app/d",
        "var purge -namespace defualt app/db",
        "namespace delete def",
        "acl policy delete reader",
        f"acl role delete {NO_ID}",
        f"acl token delete {NO_ID}",
        "node pool delete gpu",
        "node rule delete disk",
        "node join-token delete 5f1c0e7a9b3d2c48",
        "service delete web one",
    ],
)
async def test_deleting_what_does_not_exist_fails(manager, line):
    ran = await manager(line)

    assert (ran.code, ran.out) == (1, "")


async def test_a_token_that_may_only_destroy_learns_whether_it_has_purged(manager):
    await manager("acl policy apply destroys -", typed=DESTROYS)
    made = await manager("acl token create -json -policy destroys")
    line = f"var purge -token {json.loads(made.out)['SecretID']} app/db"

    first, second = await manager(line), await manager(line)

    assert (first.code, second.code) == (0, 1)
    assert 'namespace "default" has no variable "app/db"' in second.err


async def test_a_purge_whose_answer_is_lost_succeeds_at_the_next_server(scripted):
    lost = Answer("ask again", 504, headers={"X-Nodestate-Outcome": "unknown"})
    scripted.on("/v1/var/a", Answer({"Path": "a"}, 409), lost, Answer("", 204))
    both = f"{scripted.address},{scripted.address.replace('127.0.0.1', 'localhost')}"

    ran = await run_at(both, "var purge a")

    assert (ran.code, len(scripted.asked)) == (0, 3)
