"""Tests the HTTP search by prefix, and the fuzzy search by a part of a name."""

import pytest
from hypothesis import given, strategies as st

from nodestate.server.api.endpoints.search import FUZZY_MATCHES_MAX, MATCHES_MAX, Best
from tests.build import group_body
from tests.server.api.conftest import NODE_ID, OTHER_ID, READ_HEADERS
from tests.server.api.guarding import KINDS, told
from tests.server.api.working import evaluations, run_job, submit

PATH = "/v1/search"
OF_ANY_TOKEN = {"namespaces", "node_pools", "plugins", "scaling_policy", "vars"}
BY_NAME = {"jobs", "volumes", *OF_ANY_TOKEN}
RECORDED = {"allocs", "jobs", "nodes", "evals", "deployment"}


async def search(api, prefix, context, query=""):
    return await api.put(PATH + query, {"Prefix": prefix, "Context": context})


async def found(api, prefix, context, query=""):
    """Return what was found of the one kind that was looked for."""
    answer = await search(api, prefix, context, query)
    assert answer.status == 200, answer.text
    assert set(answer.json["Matches"]) == set(answer.json["Truncations"]) == {context}
    matches = answer.json["Matches"][context]
    return matches or []


# Ids


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("prefix", "ids"),
    [
        ("", [OTHER_ID, NODE_ID]),
        ("f7", [NODE_ID]),
        ("f", [NODE_ID]),
        ("f74764", [NODE_ID]),
        ("f7476465-", [NODE_ID]),
        ("f7476465-4", [NODE_ID]),
        ("f74764654", [NODE_ID]),
        ("F7476465-4D", [NODE_ID]),
        (NODE_ID, [NODE_ID]),
        ("f8", []),
        ("1", [OTHER_ID]),
    ],
)
async def test_nodes_are_found_by_any_prefix_of_their_id(api, prefix, ids):
    await api.register()
    await api.register(OTHER_ID)

    assert await found(api, prefix, "nodes") == ids


@pytest.mark.parametrize("prefix", ["zz", "f7-4-7-6-4-6", "f" * 37, "f7 "])
async def test_a_prefix_that_fits_no_uuid_skips_the_contexts_with_uuids(api, prefix):
    await api.register()

    answer = await search(api, prefix, "all")

    assert answer.json["Matches"] == dict.fromkeys(BY_NAME)
    assert answer.json["Truncations"] == dict.fromkeys(BY_NAME, False)
    assert (await search(api, prefix, "nodes")).json["Matches"] == {}


async def test_allocations_and_evaluations_are_found_by_id_prefix(api):
    await run_job(api)
    (allocation,) = api.replica.state().allocations
    (evaluation,) = evaluations(api)

    # Ten digits and eleven: one of them would not be even without its last.
    for length in (10, 11, 36):
        assert await found(api, allocation[:length], "allocs") == [allocation]
        assert await found(api, evaluation.id[:length], "evals") == [evaluation.id]
    assert await found(api, allocation[:8], "deployment") == []


# Names


async def test_jobs_are_found_by_the_beginning_of_their_ids(api):
    for id_ in ("web", "web-2", "batch", "a/web"):
        await submit(api, id_)

    assert await found(api, "web", "jobs") == ["web", "web-2"]
    assert await found(api, "", "jobs") == ["a/web", "batch", "web", "web-2"]
    assert await found(api, "w eb", "jobs") == []


async def test_jobs_are_found_in_the_namespace_that_is_asked(api):
    await submit(api, "web")
    await submit(api, "web-team", Namespace="team")

    assert await found(api, "web", "jobs") == ["web"]
    assert await found(api, "web", "jobs", "?namespace=team") == ["web-team"]
    assert await found(api, "web", "jobs", "?namespace=*") == ["web", "web-team"]
    assert await found(api, "", "namespaces") == ["default", "team"]


async def test_a_search_in_context_all_returns_a_key_for_each_context_searched(api):
    await api.register(NODE_ID, NodePool="gpu")

    assert set((await search(api, "ab", "all")).json["Matches"]) == RECORDED | BY_NAME
    assert (await search(api, "gp", "all")).json["Matches"] == {
        **dict.fromkeys(BY_NAME),
        "node_pools": ["gpu"],
    }
    assert await found(api, "gp", "node_pools") == ["gpu"]
    assert await found(api, "gp", "plugins") == []
    assert await found(api, "gp", "volumes") == []


async def test_scaling_policies_are_found_in_the_namespace_that_is_asked(api):
    await submit(api, TaskGroups=[group_body(Scaling={"Max": 3})])
    (id_,) = api.replica.state().scaling_policies

    assert await found(api, id_[:5], "scaling_policy") == [id_]
    assert await found(api, id_[:5], "scaling_policy", "?namespace=team") == []


# The answer


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("more", [1, 0])
async def test_matches_are_sorted_and_truncated_at_matches_max(api, more):
    count = MATCHES_MAX + more
    for number in range(count):
        await api.register(f"ab{number:06x}-aaaa-bbbb-cccc-0123456789ab")
        await submit(api, f"job-{number:02}")

    answer = (await search(api, "", "all")).json

    for kind in ("nodes", "jobs", "evals"):
        assert len(answer["Matches"][kind]) == MATCHES_MAX
        assert answer["Matches"][kind] == sorted(answer["Matches"][kind])
        assert answer["Truncations"][kind] is bool(more)
    assert answer["Truncations"]["allocs"] is False


async def test_a_searchs_index_is_the_highest_of_the_searched_tables(api):
    fresh = await search(api, "f7", "all")
    node_index = (await api.register()).index
    job_index = (await submit(api)).index

    assert fresh.index == fresh.json["Index"] == 1
    nodes = await search(api, "f7", "nodes")
    everything = await search(api, "f7", "all")

    assert nodes.index == nodes.json["Index"] == node_index
    assert everything.index == everything.json["Index"] == job_index
    assert everything.json["KnownLeader"] is True
    assert everything.json["LastContact"] == 0
    assert everything.nomad_headers() == READ_HEADERS


@pytest.mark.parametrize("context", ["bogus", "", "Nodes"])
async def test_an_unknown_search_context_is_refused_in_nomads_words(api, context):
    answer = await search(api, "f7", context)

    assert told(answer) == (
        400,
        "context must be one of [allocs jobs nodes evals deployment] or 'all' for all "
        f'contexts; got "{context}"',
    )


@pytest.mark.parametrize("body", [None, "{", {"Prefix": 7, "Context": "nodes"}])
async def test_a_malformed_search_body_is_400(api, body):
    assert (await api.put(PATH, body)).status == 400


# Who may


async def kinds_of(guarded, secret, context="all"):
    body = {"Prefix": "", "Context": context}
    answer = await guarded.ask("PUT", PATH, secret, body)
    assert answer.status == 200, answer.text
    return set(answer.json["Matches"])


async def test_a_token_searches_only_the_contexts_that_it_may_read(guarded):
    nodes = guarded.may(nodes='node { policy = "read" }')
    work = guarded.may(work='namespace "default" { policy = "read" }')
    team = guarded.may(team='namespace "team" { policy = "read" }')

    assert await kinds_of(guarded, KINDS["management"]) >= RECORDED
    assert await kinds_of(guarded, nodes) == {"nodes", *OF_ANY_TOKEN}
    of_work = {"allocs", "jobs", "evals", "deployment"}
    assert await kinds_of(guarded, work) == of_work | BY_NAME
    assert await kinds_of(guarded, team) == OF_ANY_TOKEN


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rules", "context"),
    [
        ('node { policy = "read" }', "jobs"),
        ('node { policy = "read" }', "allocs"),
        ('namespace "default" { policy = "read" }', "nodes"),
        ('namespace "team" { policy = "read" }', "evals"),
    ],
)
async def test_searching_a_forbidden_context_is_403(guarded, rules, context):
    secret = guarded.may(rules=rules)

    answer = await guarded.ask("PUT", PATH, secret, {"Prefix": "", "Context": context})

    assert told(answer) == (403, "Permission denied")


async def test_a_search_of_all_namespaces_finds_only_readable_jobs(guarded):
    secret = guarded.may(team='namespace "team" { policy = "read" }')
    body = {"Prefix": "", "Context": "jobs"}

    everywhere = await guarded.ask("PUT", f"{PATH}?namespace=*", secret, body)
    all_of_them = await guarded.ask(
        "PUT", f"{PATH}?namespace=*", KINDS["management"], body
    )

    jobs = guarded.api.replica.state().jobs
    assert everywhere.json["Matches"]["jobs"] == [
        id_ for namespace, id_ in sorted(jobs) if namespace == "team"
    ]
    assert len(all_of_them.json["Matches"]["jobs"]) == len(jobs)


async def test_a_search_of_all_namespaces_finds_only_readable_allocations_and_evaluations(
    guarded,
):
    secret = guarded.may(team='namespace "team" { policy = "read" }')
    state = guarded.api.replica.state()

    for context, records in (
        ("evals", state.evaluations),
        ("allocs", state.allocations),
    ):
        body = {"Prefix": "", "Context": context}
        answer = await guarded.ask("PUT", f"{PATH}?namespace=*", secret, body)
        seen = {one.id for one in records.values() if one.namespace == "team"}
        assert seen < set(records)
        assert set(answer.json["Matches"][context] or ()) == seen


# Search by a part of a name: what is found, where, and in which order.

FUZZY = "/v1/search/fuzzy"


async def fuzzy_search(api, text, context="all"):
    return await api.put(FUZZY, {"Text": text, "Context": context})


async def matches(api, text, context="all"):
    answer = await fuzzy_search(api, text, context)
    assert answer.status == 200, answer.text
    return {kind: found for kind, found in answer.json["Matches"].items() if found}


async def test_nodes_are_found_by_their_names(api):
    await api.register(NODE_ID, Name="front-alpha")
    await api.register(OTHER_ID, Name="ALPHA")

    assert await matches(api, "alph", "nodes") == {
        "nodes": [
            {"ID": "ALPHA", "Scope": [OTHER_ID]},
            {"ID": "front-alpha", "Scope": [NODE_ID]},
        ]
    }


async def test_a_fuzzy_search_finds_a_jobs_groups_tasks_images_and_commands(api):
    docker = {"Name": "redis", "Driver": "docker", "Config": {"image": "redis:7"}}
    await submit(api, "cache", TaskGroups=[{"Name": "redis-group", "Tasks": [docker]}])
    await submit(api, "other")

    place = ["default", "cache", "redis-group"]
    assert await matches(api, "redis", "jobs") == {
        "groups": [{"ID": "redis-group", "Scope": ["default", "cache"]}],
        "images": [{"ID": "redis:7", "Scope": [*place, "redis"]}],
        "tasks": [{"ID": "redis", "Scope": place}],
    }
    assert await matches(api, "ach", "jobs") == {
        "jobs": [{"ID": "cache", "Scope": ["default", "cache"]}]
    }
    assert "commands" in await matches(api, "sleep", "jobs")


async def test_allocations_are_found_by_their_names_and_evaluations_by_their_ids(api):
    await run_job(api)
    (allocation,) = api.replica.state().allocations
    evaluation = next(iter(api.replica.state().evaluations))

    assert await matches(api, "grp[0", "allocs") == {
        "allocs": [{"ID": "web.grp[0]", "Scope": ["default", allocation]}]
    }
    assert (await matches(api, evaluation[:6]))["evals"] == [
        {"ID": evaluation, "Scope": None}
    ]
    # By themselves they are not looked for: what is no name has no parts.
    assert await matches(api, evaluation[:6], "evals") == {}


async def test_a_fuzzy_search_finds_node_pools_and_namespaces(api):
    await api.register(NODE_ID, NodePool="big-gpu")

    assert await matches(api, "gpu") == {
        "node_pools": [{"ID": "big-gpu", "Scope": None}]
    }
    assert (await matches(api, "faul"))["namespaces"] == [
        {"ID": "default", "Scope": None}
    ]


async def test_a_fuzzy_search_without_a_match_has_nomads_keys(api):
    answer = await fuzzy_search(api, "nothing")

    by_id = ("deployment", "evals", "scaling_policy", "volumes")
    assert answer.json["Matches"] == {name: [] for name in by_id}
    assert answer.json["Truncations"] == dict.fromkeys(RECORDED | BY_NAME, False)
    assert answer.index == answer.json["Index"] == 1


async def test_a_fuzzy_searchs_index_is_the_highest_of_the_searched_tables(api):
    node_index = (await api.register()).index
    job_index = (await submit(api)).index

    assert (await fuzzy_search(api, "alpha", "nodes")).index == node_index
    assert (await fuzzy_search(api, "alpha")).index == job_index


async def test_a_fuzzy_search_text_has_a_minimum_and_a_maximum_length(api):
    answers = [await fuzzy_search(api, "a" * length) for length in (0, 1, 2, 257)]

    assert [answer.status for answer in answers] == [400, 400, 200, 400]
    assert answers[1].text == "fuzzy search query must be at least 2 characters, got 1"


async def test_an_unknown_fuzzy_search_context_is_400(api):
    assert (await fuzzy_search(api, "abc", "bogus")).status == 400


async def test_a_fuzzy_search_finds_only_readable_jobs(guarded):
    nodes = guarded.may(nodes='node { policy = "read" }')
    team = guarded.may(team='namespace "team" { policy = "read" }')
    body = {"Text": "we", "Context": "jobs"}

    refused = await guarded.ask("PUT", FUZZY, nodes, body)
    seen = await guarded.ask("PUT", f"{FUZZY}?namespace=*", team, body)

    assert refused.status == 403
    found = [one for kind in seen.json["Matches"].values() for one in kind]
    assert {one["Scope"][0] for one in found} <= {"team"}


# The best


def names(best):
    return [match.id for match in best.matches()]


def test_fuzzy_matches_are_ranked_by_position_then_by_length():
    best = Best("ab")
    for name in ("xab", "abcd", "AB", "abc", "zzzab", "no"):
        best.consider(name)

    assert names(best) == ["AB", "abc", "abcd", "xab", "zzzab"]


@given(st.lists(st.text("ab", max_size=4), max_size=3000))
def test_the_best_fuzzy_matches_equal_the_top_of_a_full_sort(given_names):
    best = Best("a")
    for name in given_names:
        best.consider(name)

    expected = sorted(
        (name for name in given_names if "a" in name),
        key=lambda name: (name.index("a"), len(name), name),
    )
    assert names(best) == expected[: FUZZY_MATCHES_MAX + 1]
