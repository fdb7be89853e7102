"""Tests `var put -merge`, and how `var put` without that flag names the keys that it drops."""

import json
from functools import partial

import pytest

from nodestate.cli.access import variables
from nodestate.client.variables import Variables
from tests.cli.conftest import run_at
from tests.server.api.conftest import running_api
from tests.server.api.guarding import KINDS, guard


@pytest.fixture
def run(api):
    return partial(run_at, f"http://127.0.0.1:{api.port}")


async def items_of(api):
    return (await api.get("/v1/var/a")).json["Items"]


async def test_a_merge_creates_sets_removes_and_keeps_the_rest(api, run):
    assert (await run("var put -merge a kept=1 set=2 gone=3")).code == 0
    assert (await run("var put -merge -unset gone a set=4 new=5")).code == 0

    assert await items_of(api) == {"kept": "1", "set": "4", "new": "5"}


@pytest.mark.slow
async def test_a_file_is_merged_too_and_an_empty_value_is_kept(api, run):
    await api.put("/v1/var/a", {"Items": {"kept": "", "gone": "2"}})
    typed = json.dumps({"Items": {"new": "3"}})

    assert (await run("var put -merge -unset gone a -", typed=typed)).code == 0
    assert await items_of(api) == {"kept": "", "new": "3"}


STORED = {"a": "hidden", "b": "hidden", "c": "hidden", "b,c": "hidden"}
SOURCES = pytest.mark.parametrize("source", ["-merge a", "-force a -", "-merge a -"])


async def unset_from(api, run, source, unset, more=""):
    await api.put("/v1/var/a", {"Items": STORED})
    typed = json.dumps({"Items": STORED})
    return await run(f"var put -unset {unset} {source} {more}", typed=typed)


@SOURCES
@pytest.mark.parametrize(
    ("unset", "more", "kept"),
    [("a,b", "", {"c", "b,c"}), ("b,c", "b=1", {"a", "b", "c"})],
)
async def test_unset_takes_commas_unless_an_item_has_that_name(
    api, run, source, unset, more, kept
):
    assert (await unset_from(api, run, source, unset, more)).code == 0
    assert (await items_of(api)).keys() == kept


@SOURCES
@pytest.mark.parametrize(
    ("unset", "more", "said"),
    [
        ("typo", "new=1", 'no item "typo"'),
        ("a,typo", "", 'no item "typo"'),
        (",", "", 'no item ","'),
        ("a=hidden", "", 'no item "a=…"'),
        ("a,b", "a=1", "-unset too"),
    ],
)
async def test_an_unset_that_cannot_be_obeyed_writes_nothing(
    api, run, source, unset, more, said
):
    ran = await unset_from(api, run, source, unset, more)

    assert (ran.code != 0, await items_of(api)) == (True, STORED)
    assert said in ran.err
    assert "hidden" not in ran.err + ran.hint


async def test_a_mistyped_unset_lists_the_keys(api, run):
    ran = await unset_from(api, run, "-merge a", "typo")

    assert '"a", "b", "b,c", "c"' in ran.hint


async def test_a_file_without_items_takes_them_from_the_arguments(api, run):
    assert (await run("var put a - new=1", typed='{"Path": "a"}')).code == 0
    assert await items_of(api) == {"new": "1"}


async def test_an_unset_creates_no_variable_at_a_mistyped_path(api, run):
    assert (await run("var put -merge -unset old a new=1")).code == 1
    assert (await api.get("/v1/var/a")).status == 404


@pytest.mark.parametrize(("rival_count", "code"), [(2, 0), (3, 1)])
async def test_a_merge_loses_nothing_that_another_writes_meanwhile(
    api, run, monkeypatch, rival_count, code
):
    put, rivals = Variables.put, {}

    async def put_late(self, path, items, **conditions):
        if len(rivals) < rival_count:
            rivals[f"rival{len(rivals)}"] = "1"
            await put(self, path, rivals)
        return await put(self, path, items, **conditions)

    monkeypatch.setattr(Variables, "put", put_late)
    monkeypatch.setattr(variables, "MERGES_MAX", 3)

    ran = await run("var put -merge a own=1")

    assert (ran.code, "-force" in ran.hint) == (code, False)
    assert await items_of(api) == rivals | ({} if code else {"own": "1"})


@pytest.mark.parametrize("flag", ["-force", "-check-index 0"])
async def test_merge_cannot_be_combined_with_force_or_check_index(run, flag):
    ran = await run(f"var put -merge {flag} a k=1")

    assert (ran.code, "can't be combined" in ran.err) == (1, True)


async def test_var_put_names_the_keys_that_it_would_drop_but_not_their_values(run):
    await run("var put a user=hidden port=hidden password=hidden")

    refused = await run("var put a password=new")
    forced = await run("var put -force a password=new")

    assert refused.hint == ('-merge keeps other items; -force drops "port", "user"')
    assert forced.err == 'Warning: dropped "port", "user"; -merge keeps other items\n'
    assert (await run("var put -force a password=newer")).err == ""


@pytest.mark.slow
async def test_a_token_that_may_not_read_can_replace_but_not_merge():
    async with running_api(acl_enabled=True) as api:
        guarded = await guard(api)
        rule = 'variables { path "a" { capabilities = ["write"] } }'
        token = guarded.may(team=f'namespace "default" {{ {rule} }}')
        await guarded.put("/v1/var/a", KINDS["management"], {"Items": {"k": "1"}})
        put = partial(run_at, f"http://127.0.0.1:{api.port}", f"var put -token {token}")

        merged = await put("-merge", "a", "new=2")

        assert (merged.code, "-merge could not read" in merged.err) == (1, True)
        assert (await put("a", "new=2")).hint.endswith("-force drops them")
        assert (await put("-force", "a", "new=2")).code == 0
