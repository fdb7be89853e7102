"""Tests the behaviour that all routes share, such as headers, HEAD, gzip and limits on bodies."""

import asyncio
import gzip
import json

import pytest

from tests.build import node_body
from tests.server.api.conftest import (
    NODE_ID,
    NODE_PATH,
    READ_HEADERS,
    SECRET,
    UNKNOWN_ID,
    read_answer,
    request_bytes,
)
from tests.server.api.guarding import told

WRITES = ("evaluate", "drain", "purge", "eligibility", "heartbeat", "events")
READS = ("/v1/nodes", NODE_PATH, f"{NODE_PATH}/allocations")


@pytest.mark.parametrize("path", READS)
async def test_reads_carry_the_index_known_leader_and_last_contact_headers(api, path):
    await api.register()

    answer = await api.get(path)

    assert answer.status == 200
    assert answer.nomad_headers() == READ_HEADERS
    assert answer.headers["x-nomad-knownleader"] == "true"
    assert answer.headers["x-nomad-lastcontact"] == "0"


async def test_writes_carry_only_the_index_header(api):
    await api.register()
    secret = {"SecretID": SECRET}

    answers = [
        await api.register(),
        await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"}),
        await api.put(f"{NODE_PATH}/drain", {"DrainSpec": None}),
        await api.put(f"{NODE_PATH}/evaluate"),
        await api.put(f"{NODE_PATH}/heartbeat", secret),
        await api.put(f"{NODE_PATH}/events", {**secret, "NodeEvents": [{}]}),
        await api.put(f"{NODE_PATH}/purge"),
    ]

    assert [answer.status for answer in answers] == [200] * 7
    assert [answer.nomad_headers() for answer in answers] == [{"x-nomad-index"}] * 7
    assert all(answer.index == answer.json["Index"] for answer in answers)


@pytest.mark.parametrize(
    ("contact_s", "shown"),
    [
        (0.123456, "123"),
        (1.0, "1000"),
        (0.0, "0"),
        (None, "9223372036854"),
    ],
)
async def test_the_last_contact_is_in_whole_milliseconds(api, contact_s, shown):
    api.leadership.lose()
    api.leadership.last_contact_s = contact_s

    assert (await api.get("/v1/nodes?stale")).headers["x-nomad-lastcontact"] == shown


async def test_a_stale_read_without_a_leader_has_known_leader_false(api):
    api.leadership.lose(None)

    answer = await api.get("/v1/nodes?stale")

    assert (answer.status, answer.body) == (200, b"[]")
    assert answer.headers["x-nomad-knownleader"] == "false"


async def test_json_and_error_answers_have_their_exact_content_types(api):
    assert (await api.get("/v1/nodes")).headers["content-type"] == "application/json"
    text = (await api.get("/v1/x")).headers["content-type"]
    assert text == "text/plain; charset=utf-8"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "is_pretty"),
    [
        ("pretty", True),
        ("pretty=1", True),
        ("pretty=", True),
        ("pretty=true", True),
        ("pretty=0", False),
        ("pretty=false", False),
    ],
)
@pytest.mark.parametrize("path", ["/v1/nodes", NODE_PATH, "/v1/status/peers"])
async def test_pretty_is_four_spaces_and_a_final_newline(api, path, query, is_pretty):
    await api.register()

    body = (await api.get(f"{path}?{query}")).text

    pretty = json.dumps(json.loads(body), indent=4, ensure_ascii=False) + "\n"
    compact = json.dumps(json.loads(body), separators=(",", ":"), ensure_ascii=False)
    assert body == (pretty if is_pretty else compact)


async def test_an_empty_list_is_pretty_too(api):
    assert (await api.get("/v1/nodes?pretty")).body == b"[]\n"


@pytest.mark.parametrize(
    "path",
    ["/v1/nodes", "/v1/node/x", "/v1/nodes?wait=x"],
)
async def test_configured_headers_are_on_every_answer(make_api, path):
    api = await make_api(http_response_headers={"foo": "bar"})

    assert (await api.get(path)).headers["foo"] == "bar"
    assert (await api.ask("DELETE", "/v1/nodes")).headers["foo"] == "bar"


@pytest.mark.parametrize(
    "path",
    [
        "/v1/unknown",
        "/v1/unknown/endpoint",
        f"{NODE_PATH}/bogus",
        f"{NODE_PATH}/drain/x",
        "/v1",
    ],
)
async def test_an_unknown_path_is_404_without_configured_or_nomad_headers(
    make_api, path
):
    api = await make_api(http_response_headers={"foo": "bar"})

    answer = await api.get(path)

    assert told(answer) == (404, f"no such path: {path}")
    assert "foo" not in answer.headers
    assert answer.nomad_headers() == set()


async def test_the_root_path_redirects_to_the_ui(api):
    answer = await api.get("/")

    assert (answer.status, answer.headers["location"]) == (307, "/ui/")
    assert "try /v1/nodes?pretty" in answer.text


async def test_a_registration_needs_a_body(api):
    for method in ("PUT", "POST"):
        answer = await api.ask(method, "/v1/nodes")
        assert told(answer) == (400, "Request body is empty")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        *(
            ("GET", f"{NODE_PATH}/{word}", "POST, PUT")
            for word in WRITES
            if word != "drain"  # of which nodestate shows what it waits for
        ),
        ("DELETE", NODE_PATH, "GET, HEAD"),
        ("PUT", NODE_PATH, "GET, HEAD"),
        ("DELETE", f"{NODE_PATH}/drain", "GET, HEAD, POST, PUT"),
        ("PROPFIND", NODE_PATH, "GET, HEAD"),
        ("OPTIONS", "/v1/nodes", "GET, HEAD, POST, PUT"),
        ("PATCH", "/v1/nodes", "GET, HEAD, POST, PUT"),
        ("BREW", "/v1/nodes?x=y", "GET, HEAD, POST, PUT"),
        ("get", NODE_PATH, "GET, HEAD"),
        ("POST", "/v1/status/leader", "GET, HEAD"),
    ],
)
async def test_a_wrong_method_is_405_with_an_allow_header(api, method, path, allowed):
    answer = await api.ask(method, path, "{}")

    assert told(answer) == (405, "Invalid method")
    assert answer.headers["allow"] == allowed
    assert answer.nomad_headers() == set()


@pytest.mark.parametrize("path", [*READS, "/v1/node/x"])
async def test_head_has_the_headers_of_get_and_no_body(api, path):
    await api.register()

    head, get = await api.ask("HEAD", path), await api.get(path)

    assert (head.status, head.headers) == (get.status, get.headers)
    assert int(head.headers["content-length"]) == len(get.body) > 0


async def test_a_head_answer_leaves_no_body_bytes_on_the_connection(api):
    async with api.connected() as (reader, writer):
        writer.write(
            request_bytes("HEAD", "/v1/nodes") + request_bytes("GET", "/v1/nodes")
        )
        await read_answer(reader, is_head=True)
        assert (await read_answer(reader)).body == b"[]"


async def test_an_origin_header_on_a_read_adds_no_cors_headers(api):
    answer = await api.get("/v1/nodes", {"Origin": "http://elsewhere.example"})

    assert answer.status == 200
    assert not any(name.startswith("access-control") for name in answer.headers)


@pytest.mark.parametrize(
    "path",
    [
        "/v1/nodes",
        NODE_PATH,
        f"{NODE_PATH}/allocations",
    ],
)
async def test_one_trailing_slash_is_forgiven(api, path):
    await api.register()

    with_slash, without = await api.get(f"{path}/"), await api.get(path)

    assert (with_slash.status, with_slash.body) == (200, without.body)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "clean_path"),
    [
        ("GET", "//v1/nodes", "/v1/nodes"),
        ("GET", "/v1///nodes//", "/v1/nodes"),
        ("GET", "//v1//node/x", "/v1/node/x"),
        ("PUT", "//v1/nodes", "/v1/nodes"),
        ("DELETE", "//v1/job/web", "/v1/job/web"),
        ("BREW", "//v1/nodes", "/v1/nodes"),
        ("PUT", f"/{NODE_PATH}//eligibility", f"{NODE_PATH}/eligibility"),
        ("GET", "//v1/x", "/v1/x"),
    ],
)
async def test_doubled_slashes_count_as_one_without_a_redirect(
    api, method, path, clean_path
):
    await api.register()

    answer, clean = [await api.ask(method, one, "{}") for one in (path, clean_path)]

    assert (answer.status, answer.body) == (clean.status, clean.body)
    assert "location" not in answer.headers


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/node/"),
        ("PUT", "//v1//node///drain/"),
        ("PUT", "/v1/node"),
        ("PUT", "/v1/node//drain"),
        ("PUT", "/v1/node//eligibility"),
        ("PUT", "/v1/node//purge"),
        ("PUT", "/v1/node//evaluate"),
        ("PUT", "/v1/node//heartbeat"),
        ("GET", "/v1/node//allocations"),
    ],
)
async def test_a_node_path_without_an_id_is_400_missing_node_id(api, method, path):
    assert told(await api.ask(method, path, "{}")) == (400, "missing node ID")


@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/x"])
async def test_gzip_is_used_when_accept_encoding_names_it(api, path):
    answer = await api.get(path, {"Accept-Encoding": "deflate, gzip;q=0.5"})
    plain = await api.get(path)

    assert answer.headers["content-encoding"] == "gzip"
    assert answer.headers["vary"] == plain.headers["vary"] == "Accept-Encoding"
    assert gzip.decompress(answer.body) == plain.body


@pytest.mark.parametrize(
    "value",
    ["gzip;q=0", "gzip; q=0.0", "*", "br", ""],
)
async def test_gzip_is_not_used_unless_accept_encoding_allows_it(api, value):
    answer = await api.get("/v1/nodes", {"Accept-Encoding": value})

    assert "content-encoding" not in answer.headers
    assert answer.body == b"[]"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("wait=60foo&index=1000", "Invalid wait time"),
        ("wait=60s&index=foo", "Invalid index"),
        ("wait=bad&index=bad", "Invalid wait time"),
        ("index=-1", "Invalid index"),
        ("index=%2B1", "Invalid index"),
        ("index=1.5", "Invalid index"),
        ("index=0x10", "Invalid index"),
        ("index=1e3", "Invalid index"),
        ("index=18446744073709551616", "Invalid index"),
        ("wait=10", "Invalid wait time"),
        ("wait=1d", "Invalid wait time"),
        ("region=foo", "No path to region"),
    ],
)
@pytest.mark.parametrize("path", READS)
async def test_a_bad_parameter_is_refused_on_every_read(api, path, query, text):
    answer = await api.get(f"{path}?{query}")

    assert told(answer) == (400, text)
    assert answer.nomad_headers() == set()


@pytest.mark.sweep
@pytest.mark.parametrize(
    "query",
    [
        "wait=",
        "index=",
        "wait=0",
        "wait=-5s",
        "stale",
        "consistent",
        "stale=false",
        "region=global",
        "region=",
        "namespace=foo",
        "index=000",
        "index=0&index=0",
    ],
)
async def test_a_good_parameter_is_answered_at_once(api, query):
    assert (await api.get(f"/v1/nodes?{query}")).status == 200


async def test_a_write_for_another_region_is_refused(api):
    await api.register()

    answer = await api.put(
        f"{NODE_PATH}/eligibility?region=foo", {"Eligibility": "ineligible"}
    )

    assert told(answer) == (400, "No path to region")
    assert (await api.read())["SchedulingEligibility"] == "eligible"


@pytest.mark.parametrize("query", ["", "?consistent=false"])
async def test_without_a_leader_a_read_is_503_by_its_deadline(api, query):
    api.leadership.lose(None)
    reading = asyncio.create_task(api.get(f"/v1/nodes{query}"))
    if query:
        await api.until(lambda: api.clock.timer_count() > 0)
    await api.pass_time(reading, 3.9)
    assert reading.done() is (not query)  # the fake ReadIndex fails at once
    await api.pass_time(reading, 0.3)

    answer = await reading

    assert told(answer) == (503, "No cluster leader")
    assert answer.headers["retry-after"] == "1"
    assert answer.nomad_headers() == set()
    assert "x-nodestate-outcome" not in answer.headers


async def test_a_local_read_waits_for_a_leader_that_comes(api):
    api.leadership.lose(None)
    reading = asyncio.create_task(api.get("/v1/nodes?consistent=false"))
    await api.until(lambda: api.clock.timer_count() > 0)

    api.leadership.gain()
    await api.pass_time(reading, 1)

    assert (await reading).status == 200


@pytest.mark.parametrize(
    ("contact_s", "is_caught_up", "status"),
    [
        (5.0, True, 200),
        (5.1, True, 503),
        (0.0, False, 503),
    ],
)
async def test_a_local_read_needs_recent_leader_contact_and_a_caught_up_replica(
    api, contact_s, is_caught_up, status
):
    api.leadership.lose(None)
    api.leadership.last_contact_s = contact_s
    api.replica.caught_up = is_caught_up
    reading = asyncio.create_task(api.get("/v1/nodes?consistent=false"))
    if status == 503:
        await api.until(lambda: api.clock.timer_count() > 0)
        await api.pass_time(reading, 5)

    assert (await reading).status == status


@pytest.mark.sweep
@pytest.mark.parametrize("tail", WRITES)
async def test_without_a_leader_a_write_is_refused_and_not_done(api, tail):
    await api.register()
    before = await api.get(f"{NODE_PATH}?stale")
    api.leadership.lose(None)
    body = {
        "drain": {"DrainSpec": {}},
        "eligibility": {"Eligibility": "ineligible"},
        "events": {"SecretID": SECRET, "NodeEvents": [{}]},
        "heartbeat": {"SecretID": SECRET},
    }.get(tail)

    answer = await api.within(5, api.put(f"{NODE_PATH}/{tail}", body))

    assert told(answer) == (503, "No cluster leader")
    assert answer.outcome == "none"
    assert answer.headers["retry-after"] == "1"
    assert (await api.get(f"{NODE_PATH}?stale")).body == before.body


@pytest.mark.parametrize("tail", ["drain", "eligibility"])
@pytest.mark.parametrize("body", [None, "", " \n"])
async def test_an_empty_body_is_400_request_body_is_empty(api, tail, body):
    answer = await api.put(f"{NODE_PATH}/{tail}", body)

    assert told(answer) == (400, "Request body is empty")
    assert answer.outcome == "none"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("tail", "body"),
    [
        ("drain", "{"),
        ("eligibility", '{"Eligibility":'),
        ("drain", '{"DrainSpec":{"Deadline":"1h"}}'),
        ("drain", '{"DrainSpec":{"Deadline":1.5}}'),
        ("drain", '{"DrainSpec":{"Deadline":1e9}}'),
        ("drain", "[]"),
        ("drain", '{"DrainSpec":{"Deadline":9223372036854775808}}'),
        ("drain", '{"DrainSpec":{"Deadline":NaN}}'),
        ("drain", '{"MarkEligible":1}'),
        ("drain", '{"DrainSpec":null,}'),
        ("drain", "{'DrainSpec':null}"),
        ("drain", "garbage"),
        ("eligibility", "5"),
        ("eligibility", '{"Eligibility":5}'),
        ("drain", "[" * 100_000),
        ("drain", '{"DrainSpec":{"Deadline":' + "9" * 5000 + "}}"),
    ],
)
async def test_a_malformed_body_changes_nothing(api, tail, body):
    await api.register()
    before = await api.get(NODE_PATH)

    answer = await api.put(f"{NODE_PATH}/{tail}", body)

    assert answer.status == 400
    assert answer.text.startswith("request body")
    assert answer.outcome == "none"
    assert (await api.get(NODE_PATH)).body == before.body


async def test_json_strings_keep_html_and_non_ascii_characters_but_escape_u2028(api):
    await api.register(Name="<>&é/\u2028")

    body = (await api.get(NODE_PATH)).text

    assert '"<>&é/\\u2028"' in body


async def test_the_body_and_parameters_are_validated_before_the_node_id(api):
    """Spec 1.5: a broken body before a bad id, a bad word before an unknown node."""
    bad_id = await api.put("/v1/node/short/eligibility", "{")
    bad_word = await api.put(f"/v1/node/{UNKNOWN_ID}/eligibility", {"Eligibility": "x"})
    event = {"NodeEvent": {}, "Eligibility": "x"}
    with_event = await api.put(f"/v1/node/{UNKNOWN_ID}/eligibility", event)
    bad_index = await api.get("/v1/node/short?index=x")

    assert bad_id.text.startswith("request body")
    assert bad_word.text == 'invalid scheduling eligibility "x"'
    assert with_event.text == "node event must not be set"
    assert bad_index.text == "Invalid index"


async def test_a_defect_is_logged_and_answered_with_a_bare_500(api):
    await api.register()
    api.proposer.errors.append(ZeroDivisionError("inside"))

    answer = await api.put(f"{NODE_PATH}/purge", {"Reason": "secret body"})

    assert told(answer) == (500, "internal error")
    assert answer.outcome == "unknown"
    (line,) = [line for line in api.logs if line["level"] == "error"]
    assert isinstance(line["exc_info"], ZeroDivisionError)
    assert "secret body" not in str(line)


async def test_a_request_id_comes_back_and_is_logged(make_api):
    api = await make_api(log_level="debug")

    answer = await api.get("/v1/nodes", {"X-Request-Id": "abc-1"})

    assert answer.headers["x-request-id"] == "abc-1"
    assert api.logs[-1]["request_id"] == "abc-1"
    assert "x-request-id" not in (await api.get("/v1/nodes")).headers
    assert api.logs[-1]["request_id"]


async def test_requests_are_measured_by_route_and_status(api):
    await api.get("/v1/nodes")
    await api.get(f"/v1/node/{UNKNOWN_ID}")
    await api.get("/v1/bogus")

    text = (await api.get("/v1/metrics?format=prometheus")).text

    assert 'nodestate_api_answers_total{status="404"} 2' in text
    assert 'nodestate_api_request_seconds_count{route="nodes.list"} 1' in text
    assert 'nodestate_api_request_seconds_count{route="none"} 1' in text
    assert NODE_ID not in text


async def test_absolute_urls_and_percent_escapes_reach_the_same_route(api):
    await api.register()
    body = (await api.get(NODE_PATH)).body

    for target in (
        f"http://nodestate{NODE_PATH}",
        NODE_PATH.replace("node", "n%6fde"),
        f"{NODE_PATH}?",
        f"{NODE_PATH}#x",
    ):
        assert (await api.get(target)).body == body


async def test_a_batch_body_has_a_limit_of_its_own(make_api):
    api = await make_api(body_bytes_max=2000, batch_body_bytes_max=4000)
    nodes = [node_body(StatusDescription="x" * 2500)]

    single = await api.put("/v1/nodes", {"Node": nodes[0]})
    batch = await api.put("/v1/nodes", {"Nodes": nodes})
    too_large = await api.put(
        "/v1/nodes", {"Nodes": [node_body(StatusDescription="x" * 5000)]}
    )

    assert (single.status, batch.status, too_large.status) == (413, 200, 413)
    assert "body_bytes_max" in single.text
    assert "batch_body_bytes_max" in too_large.text
