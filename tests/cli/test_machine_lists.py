"""Tests importing a list of machines by `node register -external -file`, and exporting one.

The export is `node status` with `-fields` and `-out`.
"""

import asyncio
import json
from functools import partial
from itertools import cycle

import pytest

from nodestate.cli.inventory.register_plan import is_external
from nodestate.client.tasks import Tasks
from nodestate.clock import SystemClock
from nodestate.server.api.rates import RequestRates
from nodestate.testing import simulated_cluster
from nodestate.wire.problems import Problem
from tests.build import external_body
from tests.cli.conftest import cells, run_at, run_command
from tests.cli.lasting import RESTFUL
from tests.server.api.conftest import running_api

IMPORT = "node register -external -file -"
PRUNE = "-prune=Meta.rack == r1"
SHEET = "Name,IP,Rack\na,192.0.2.1,r1\nb,192.0.2.2,r1\nc,,r2\n"


@pytest.fixture
def run(api):
    return partial(run_at, f"http://127.0.0.1:{api.port}")


def nodes(api):
    return {one.name: one for one in api.replica.state().nodes.values()}


def outcomes(ran):
    return [line.split('" ')[-1] for line in ran.out.splitlines()]


async def test_importing_the_same_sheet_again_writes_nothing(api, run):
    first = await run(f"{IMPORT} -ttl 5m -status down", typed=SHEET)
    index = api.replica.applied_index()
    again = await run(f"{IMPORT} -ttl 5m -status down", typed=SHEET)

    assert first.out == "".join(
        f'Node "{nodes(api)[n].id}" registered: {n}\n' for n in "abc"
    )
    assert (
        first.err
        == again.err
        == 'Name: column "Name"; Address: column "IP"; Meta: rack\n'
    )
    assert again.out == first.out.replace("registered", "unchanged")
    assert (first.code, again.code, api.replica.applied_index()) == (0, 0, index)
    assert [one.ttl or 0 for one in nodes(api).values()] == [300e9, 300e9, 0]
    assert {one.status for one in nodes(api).values()} == {"down"}


@pytest.mark.slow
async def test_the_ttl_flag_skips_rows_whose_probe_port_is_none(api, run):
    async def ttls_s(sheet):
        await run(f"{IMPORT} -ttl 5m", typed=sheet)
        return [(one.ttl or 0) / 1e9 for one in nodes(api).values()]

    sheet = "Name,IP,Probe Port,TTL\na,::1,None,\nb,::1,ping,\nc,::1,none,1m\n"
    assert await ttls_s(sheet) == [0, 300, 60]
    assert nodes(api)["b"].meta == {"probe_port": "ping"}
    assert await ttls_s("Name,Rack\na,r1") == [0, 300, 60]
    assert await ttls_s("Name,Probe Port\na,\nb,none") == [300, 0, 60]
    await run(f"node meta apply -node-id {nodes(api)['b'].id} probe_port=none")
    assert await ttls_s(sheet) == [0, 0, 60]


@pytest.mark.parametrize(
    ("old_port", "sheet", "ttl_s"),
    [
        ("none", "Name,IP,Probe Port\na,::2,none", 60),
        ("None", "Name,TTL\na,", 60),
        ("none", "Name,TTL\na,2m", 120),
        ("none", "Name,Probe Port\na,22", 300),
        ("none", "Name,IP\na,", 0),
        ("22", "Name,Probe Port\na,none", 0),
    ],
)
async def test_reimporting_an_already_unprobed_node_keeps_its_ttl(
    api, run, old_port, sheet, ttl_s
):
    await run(IMPORT, typed=f"Name,IP,Probe Port,TTL\na,::1,{old_port},1m")

    for _ in range(2):
        assert (await run(f"{IMPORT} -ttl 5m", typed=sheet)).code == 0
        assert (nodes(api)["a"].ttl or 0) / 1e9 == ttl_s


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "typed", "code"),
    [
        ([], '[{"Name": "a"}]', 0),
        (["-plan"], '[{"Name": "a"}]', 1),
        ([PRUNE, "-yes"], '[{"Name": "a"}]', 1),
        ([], SHEET, 1),
    ],
)
def test_if_reads_fail_only_a_json_list_without_plan_or_prune_is_registered(
    flags, typed, code
):
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        words = [*IMPORT.split(), f"-address={cluster.url}", *flags]
        with cluster.answer_with(500, method="GET"):
            ran = run_command(words, typed=typed, clock=SystemClock())

        assert (ran.code, bool(cluster.client.nodes.list())) == (code, code == 0)
    assert ("cannot tell what this removes" in ran.err) == (code == 0)


@pytest.mark.slow
def test_an_import_at_a_follower_that_lags_skips_no_change():
    with simulated_cluster(settings=RESTFUL) as cluster:

        def register(url, rack):
            words = [*IMPORT.split(), f"-address={url}"]
            return run_command(words, typed=f"Name,Rack\na,{rack}", clock=SystemClock())

        for url in cluster.urls:
            register(url, "r1")
        with cluster.isolate("follower") as lagging:
            others = ",".join(url for url in cluster.urls if url != lagging)
            assert register(others, "r2").code == 0
            cut_off = register(lagging, "r1")
        ran = register(lagging, "r1")

    assert (cut_off.code, cut_off.out) == (1, "")
    assert (ran.code, outcomes(ran)) == (0, ["registered: a"])


def test_a_node_with_a_secret_is_never_taken_for_external():
    assert is_external({"External": True, "SecretID": ""})
    assert not is_external({"External": True, "SecretID": "s"})


async def test_an_import_keeps_node_fields_that_no_column_or_flag_sets(api, run):
    hardware = {"Cpu": {"CpuShares": 1, "TotalCpuCores": 2}, "Memory": {"MemoryMB": 3}}
    maps = {key: {"a.b": "c", "rack": "r0"} for key in ("Meta", "Attributes", "Links")}
    texts = dict.fromkeys(("Address", "Datacenter", "NodeClass", "NodePool"), "x")
    body = external_body("a", TTL="1m", NodeResources=hardware, **maps, **texts)
    node_id = (await api.put("/v1/nodes", {"Node": body})).json["ID"]
    wanted = await api.read(node_id)

    ran = await run(
        f"{IMPORT} -cpu 7 -meta os=bsd -meta u=0", typed="Name,Rack,OS,U\na,,,4"
    )

    after = await api.read(node_id)
    wanted["Meta"] = {"a.b": "c", "os": "bsd", "u": "4"}
    wanted["NodeResources"]["Cpu"]["CpuShares"] = wanted["Resources"]["CPU"] = 7
    assert after == wanted | {
        key: after[key] for key in ("ModifyIndex", "ComputedClass")
    }
    assert ran.err.endswith('Warning: removed from "a": Meta.rack "r0"\n')


async def test_flags_change_only_their_fields_but_json_replaces_the_node(api, run):
    line = "node register -external -name a"
    await run(f"{line} -node-address a -datacenter fra -meta os=bsd -meta password=x")
    await run("node meta apply -node-id a owner=ada")

    changed = await run(f"{line} -ttl 5m -meta rack=r1")
    replaced = await run(IMPORT, typed='{"Name": "a"}')

    assert (changed.code, changed.err) == (0, "")
    assert replaced.err == (
        'Warning: removed from "a": Address "a", Datacenter "fra", TTL "5m0s", '
        'Meta.os "bsd", Meta.password <hidden>, Meta.rack "r1"\n'
    )


async def test_flags_give_a_ttl_without_an_address_and_rename_a_node_by_its_id(
    api, run
):
    await run("node register -external -name a -ttl 5m")
    await api.register(Name="agent")
    line = "node register -external -name b -id"

    refused = await run(line, nodes(api)["agent"].id)
    await run(line, nodes(api)["a"].id)

    assert (refused.code, "is not external" in refused.err) == (1, True)
    assert (nodes(api).keys(), nodes(api)["b"].ttl) == ({"agent", "b"}, 300e9)


@pytest.mark.parametrize(
    "first", ["Name,IP,Rack\nweb1,::1,r1\nweb2,::22,r1\n", "web1\nweb2\n"]
)
async def test_a_list_that_is_cut_off_within_a_line_purges_nothing(api, run, first):
    await run(
        IMPORT, typed=f"{first}web3,::3,r1\n" if "," in first else f"{first}web3\n"
    )

    for end in range(first.index("web2") + 1, len(first)):
        ran = await run(f"{IMPORT} -yes -prune External==true", typed=first[:end])

        assert (ran.code, [*nodes(api)]) == (1, ["web1", "web2", "web3"]), first[:end]


async def test_registering_an_ordinary_node_again_warns_of_removed_fields(run):
    an_id = "f7476465-4d6e-c0de-26d0-e383c49be941"
    line = f"node register -name a -id {an_id} -secret-id {an_id}"
    await run(f"{line} -meta os=bsd -memory 5")

    ran = await run(line)

    assert ran.err == 'Warning: removed from "a": MemoryMB "5", Meta.os "bsd"\n'


async def test_an_import_warns_of_a_cell_that_applied_metadata_overrides(api, run):
    await run(IMPORT, typed=SHEET)
    await run("node meta apply -node-id b rack=r9 owner=ada")
    index = api.replica.applied_index()

    ran = await run(IMPORT, typed=SHEET)

    assert 'line 3: Meta.rack of "b" stays "r9"' in ran.err
    assert (ran.code, ran.err.count("Warning"), api.replica.applied_index()) == (
        0,
        1,
        index,
    )


async def test_a_bad_row_lets_the_other_rows_register_but_cancels_prune(api, run):
    await run(IMPORT, typed=SHEET)
    text = "Name,IP\n\na,192.0.2.256\nd,192.0.2.4\n"

    planned = await run(f"{IMPORT} -plan", PRUNE, typed=text)
    ran = await run(f"{IMPORT} -yes", PRUNE, typed=text)

    assert (ran.code, outcomes(ran), [*nodes(api)]) == (1, ["registered: d"], [*"abcd"])
    assert 'Node "a" refused: line 3: Address: found "192.0.2.256"' in ran.err
    assert "Nothing is purged" in ran.err
    assert (planned.code, planned.err, "0 to purge" in planned.out) == (
        1,
        ran.err,
        True,
    )


REPEATING = [
    "Name,Address\na,first\nb,\na,{}\n",
    '[{"Name": "a", "Address": "first"}, {"Name": "b"}, {"Name": "a", "Address": "{}"}]',
]


@pytest.mark.parametrize("text", REPEATING)
@pytest.mark.parametrize("second", ["last", "192.0.2.256"])
async def test_different_rows_with_one_name_are_bad_rows(api, run, text, second):
    await run(IMPORT, typed="old")

    ran = await run(
        f"{IMPORT} -yes -prune External==true", typed=text.replace("{}", second)
    )

    assert (ran.code, [*nodes(api)]) == (1, ["old", "b"])
    assert ran.err.count("this name has different values in") == 2


@pytest.mark.parametrize("text", REPEATING)
async def test_equal_rows_are_one_machine(api, run, text):
    ran = await run(IMPORT, typed=text.replace("{}", "first"))

    assert (ran.code, "Warning" in ran.err, [*nodes(api)]) == (0, False, ["a", "b"])
    assert len(outcomes(ran)) == (3 if text[0] == "[" else 2)


async def test_an_import_warns_of_names_that_differ_only_in_case(run):
    await run(IMPORT, typed="db1")

    ran = await run(IMPORT, typed="DB1\nsw1\nSW1")

    assert '"DB1", "db1" differ only in case' in ran.err
    assert '"sw1", "SW1" differ only in case' in ran.err


async def test_targets_of_prometheus_and_nodes_of_consul_are_refused(api, run):
    for text in ('[{"targets": ["a:9100"]}]', '{"Node": "a", "Address": "192.0.2.1"}'):
        ran = await run(IMPORT, typed=text)

        assert (ran.code, "Node.Name" in ran.err, nodes(api)) == (1, True, {})


async def test_a_batch_over_the_body_limit_is_split_and_retried():
    text = "Name,Note\n" + "".join(f"{name},{'x' * 400}\n" for name in "abcde")
    async with running_api(batch_body_bytes_max=1024) as api:
        ran = await run_at(
            f"http://127.0.0.1:{api.port}", IMPORT, typed=f"{text}f,{'x' * 1024}"
        )

    assert outcomes(ran) == [f"registered: {name}" for name in "abcde"]
    assert (ran.code, 'Node "f" refused: line 7' in ran.err) == (1, True)


@pytest.mark.slow
async def test_the_plan_is_shown_and_nothing_is_written_before_a_yes(
    api, run, tmp_path
):
    await run(IMPORT, typed=SHEET)
    await api.register(Name="agent", Meta={"rack": "r1"})
    path = tmp_path / "list"
    path.write_text("Name,IP\na,192.0.2.9\nd,192.0.2.4\n")
    line = f"node register -external -file {path}"
    index = api.replica.applied_index()

    planned = await run(line, PRUNE, "-plan")
    declined = await run(line, PRUNE, typed="n\n")

    assert planned.out.splitlines() == [
        '+ add "d": Address "192.0.2.4"',
        '~ change "a": Address "192.0.2.1" => "192.0.2.9"',
        '- purge "b"',
        "Plan: 1 to add, 1 to change, 1 to purge, 0 unchanged",
    ]
    assert declined.out.startswith(planned.out)
    assert (planned.code, api.replica.applied_index()) == (0, index)
    assert outcomes(await run(line, PRUNE, typed="y\n"))[-1] == "purged: b"
    assert nodes(api).keys() == {"a", "c", "d", "agent"}


async def test_prune_skips_nodes_that_are_held_or_change_during_the_prompt(
    api, run, monkeypatch
):
    await run(IMPORT, "-meta=rack=r1", typed="kept\nheld\nchanged\ngone\nlate\nold")
    ids = {name: one.id for name, one in nodes(api).items()}
    await api.put(f"/v1/node/{ids['held']}/hold/ada", {})
    loop = asyncio.get_running_loop()

    async def meanwhile():
        changed = [external_body(name, NodeClass="new") for name in ("kept", "changed")]
        await api.put("/v1/nodes", {"Nodes": changed})
        await api.put(f"/v1/node/{ids['gone']}/purge")
        await api.put(f"/v1/node/{ids['late']}/hold/ada", {})
        return "y"

    monkeypatch.setattr(
        "nodestate.cli.terminal.Console.ask",
        lambda *_: asyncio.run_coroutine_threadsafe(meanwhile(), loop).result(),
    )

    ran = await run(IMPORT, PRUNE, typed="Name,IP\nkept,192.0.2.1")

    assert ran.err.splitlines()[1:] == [
        'Warning: -prune skips "held": it is held by ada',
        'Warning: -prune skips "changed": it has changed meanwhile',
        'Warning: -prune skips "gone": it is gone already',
        'Warning: -prune skips "late": it has changed meanwhile',
    ]
    assert (ran.code, [*nodes(api)]) == (0, ["kept", "held", "changed", "late"])
    assert (nodes(api)["kept"].node_class, nodes(api)["kept"].address) == (
        "new",
        "192.0.2.1",
    )


async def test_prune_spares_a_renamed_node_and_a_node_named_total(api, run):
    await run(IMPORT, "-meta=rack=r1", typed='[{"Name": "a"}, {"Name": "total"}]')
    renamed = [{"ID": nodes(api)["a"].id, "Name": "b"}, {"Name": "total"}]

    for text in (json.dumps(renamed), "Name\na\ntotal"):
        assert "0 to purge" in (await run(f"{IMPORT} -plan", PRUNE, typed=text)).out


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "typed", "why"),
    [
        (f"{IMPORT} -yes -prune=Name==web1", "Name\n", "has no machines"),
        (f"{IMPORT} -yes -prune=Nmae==a", "a", "Nmae"),
        (f"{IMPORT} -yes -prune=", "a", "-prune is empty"),
        (f"{IMPORT} -prune -yes", "a", "takes a filter"),
        (f"{IMPORT} -prune=Name==b", "a", "Nobody answered"),
        (f"{IMPORT} -plan -json", "a", "-json shows no plan"),
        (f"{IMPORT} -ttl 1ms", SHEET, "A flag is wrong: TTL"),
        (f"{IMPORT} -column rack=U", SHEET, "-column takes"),
        (f"{IMPORT} -name a", SHEET, "for one node"),
        ("node register -file -", SHEET, "needs -external"),
        ("node register -plan", "", "needs -external"),
        ("node status -fields Nmae", "", "unknown field"),
        ("node status -out csv -quiet", "", "-quiet cannot be used"),
        ("node status -out csv a", "", "are for lists"),
        ("node status -group-by rack", "", "needs -out ansible"),
    ],
)
async def test_wrong_input_changes_nothing(api, run, line, typed, why):
    ran = await run(line, typed=typed)

    assert (ran.code, why in ran.err + ran.hint, nodes(api)) == (1, True, {}), ran


async def test_the_fields_flag_lists_external_and_ordinary_nodes_sorted_by_name(
    api, run, monkeypatch
):
    monkeypatch.setattr("nodestate.cli.node.node_lists.PAGE_NODES", 2)
    await run(IMPORT, typed=SHEET)
    await api.register(Name="agent", HTTPAddr="192.0.2.5:4646", Meta=None)

    ran = await run(
        "node status -stale -fields Name,Address,Meta.rack,External -filter Name!=b"
    )

    assert cells(ran.out) == [
        "Name|Address|Meta.rack|External",
        "a|192.0.2.1|r1|true",
        "agent|192.0.2.5|<none>|false",
        "c|<none>|r2|true",
    ]
    listed = await run("node status -out ansible -group-by rack")
    inventory = json.loads(listed.out)
    assert (inventory["rack_r1"], inventory["rack_none"]) == (
        {"hosts": ["a", "b"]},
        {"hosts": ["agent"]},
    )
    assert ("rack_r2" in inventory, listed.err) == (False, "")


async def test_the_csv_has_the_external_nodes_and_is_registered_again_unchanged(
    api, run
):
    await run(f"{IMPORT} -ttl 5m", typed=SHEET)
    await run("node meta apply -node-id c Owner==ada")
    await api.register()
    index = api.replica.applied_index()

    sheet = (await run("node status -out csv")).out
    ran = await run(IMPORT, typed=sheet)

    assert sheet.splitlines() == [
        "Name,Address,Datacenter,NodeClass,NodePool,TTL,Meta.Owner,Meta.rack",
        "a,192.0.2.1,dc1,,default,5m0s,,r1",
        "b,192.0.2.2,dc1,,default,5m0s,,r1",
        "c,,dc1,,default,,'=ada,r2",
    ]
    assert (ran.code, "Warning" in ran.err, api.replica.applied_index()) == (
        0,
        False,
        index,
    )
    await run("node purge -yes a")
    assert (await run(f"node status -out csv -at-index {index}")).out == sheet


async def test_the_status_flag_leaves_known_nodes_alone(api, run):
    await run(IMPORT, typed=SHEET)

    await run(f"{IMPORT} -status down -meta os=bsd", typed=SHEET)

    assert {(one.status, one.meta["os"]) for one in nodes(api).values()} == {
        ("ready", "bsd")
    }


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "flags", "code", "names"),
    [
        ("Unauthorized", "", 1, "a b c"),
        ("undefined\r\nundefined\r\n", "-column address=1", 1, "a b c"),
        ("kiln\n", "-column name=1", 0, "c kiln"),
        ("Name\nkiln\n", "", 0, "c kiln"),
        ("kiln\nloom\n", "", 0, "c kiln loom"),
        ("kiln,192.0.2.7\nloom,192.0.2.8\n", "", 1, "a b c kiln loom"),
        ("kiln,192.0.2.7\nloom,192.0.2.8\n", "-column name=1", 0, "c kiln loom"),
    ],
)
async def test_prune_purges_nothing_for_a_one_word_list_or_guessed_columns(
    api, run, text, flags, code, names
):
    await run(IMPORT, typed=SHEET)

    ran = await run(f"{IMPORT} -yes {flags}", PRUNE, typed=text)

    assert (ran.code, sorted(nodes(api))) == (code, names.split())


async def test_a_one_word_list_is_registered_if_prune_would_purge_nothing(api, run):
    ran = await run(f"{IMPORT} -yes", PRUNE, typed="kiln")

    assert (ran.code, [*nodes(api)]) == (0, ["kiln"])


def as_sheet(seen):
    return "Name,seen\n" + "".join(f"{name},{seen}\n" for name in "abc")


def as_json(seen):
    return json.dumps([{"Name": name, "Meta": {"seen": seen}} for name in "abc"])


@pytest.mark.sweep
@pytest.mark.parametrize("form", [as_sheet, as_json])
async def test_applied_metadata_is_read_with_the_list_and_not_per_node(
    api, run, monkeypatch, form
):
    await run(IMPORT, typed=form("1"))
    await run("node meta apply -node-id a seen=1 owner=me")
    asked = []
    read = Tasks.node_meta
    monkeypatch.setattr(Tasks, "node_meta", lambda *x: asked.append(x) or read(*x))

    ran = await run(IMPORT, typed=form("2"))

    assert asked == []
    assert 'Meta.seen of "a" stays "1"' in ran.err
    (applied,) = api.replica.state().applied_meta.values()
    assert applied.hidden == {"owner": None, "seen": "2"}


@pytest.mark.parametrize("query", ["index=1", "since=1"])
async def test_the_applied_keys_field_is_refused_in_a_blocking_query(api, query):
    assert (await api.get(f"/v1/nodes?fields=AppliedKeys&{query}")).status == 400


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refusals", "code", "names"), [(2, 0, ["c", "d", "e"]), (99, 1, [])]
)
async def test_an_import_waits_after_a_429_but_not_for_ever(
    monkeypatch, refusals, code, names
):
    monkeypatch.setattr("nodestate.client.transport.RATE_LIMIT_PAUSE_S", 1e-6)
    monkeypatch.setattr(
        "nodestate.cli.inventory.registration.RATE_LIMIT_WAIT_S_MAX", 3e-6
    )
    verdicts = cycle([*refusals * [Problem(429, "too many")], None])
    monkeypatch.setattr(RequestRates, "judge_client", lambda *_: next(verdicts))

    async with running_api(requests_per_second_max=1) as api:
        run = partial(run_at, f"http://127.0.0.1:{api.port}")
        await run(IMPORT, typed=SHEET)
        ran = await run(f"{IMPORT} -yes", PRUNE, typed="d\ne\n")

        assert (ran.code, sorted(nodes(api))) == (code, names)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "is_twin"), [("BÜRO (1)", True), ("büro (1)", False), ("büro 1", False)]
)
async def test_registering_one_node_warns_of_a_name_that_differs_only_in_case(
    run, name, is_twin
):
    await run("node register -external -name", "büro (1)")

    ran = await run("node register -external -name", name)

    assert ("differ only in case" in ran.err) == is_twin
