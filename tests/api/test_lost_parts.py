"""Tests the warnings for parts of a body that are replaced or ignored, and when a body
beats `?enable`.
"""

import json

import pytest

from tests.api.conftest import NODE_PATH, request_bytes
from tests.build import job_body

HOUR_NS = 3_600_000_000_000
GENTLE = {"DrainSpec": {"Deadline": HOUR_NS, "IgnoreSystemJobs": True}}
ONE = b'{"Node": {"External": true, "Name": "one"}}'


async def send(api, request):
    """Return the status and all warnings of the answer."""
    async with api.connected() as (reader, writer):
        writer.write(request)
        lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    headers = [line.partition(": ") for line in lines]
    warnings = [text for name, _, text in headers if name == "X-Nodestate-Warning"]
    return int(lines[0].split()[1]), warnings


async def put(api, path, body, headers=None):
    return await send(api, request_bytes("PUT", path, body, headers))


@pytest.mark.parametrize("between", [b"\n", b"", b",\r\n", b"\n\xef\xbb\xbf"])
async def test_a_second_registration_in_a_body_is_told_the_form_of_a_batch(
    api, between
):
    body = ONE + between + ONE.replace(b"one", b"s3cr3t")

    assert await put(api, "/v1/nodes", body) == (200, [
        "the body has a second object after its JSON value: only the first was registered."
        ' Send a batch as {"Nodes": [...]}'
    ])  # fmt: skip
    assert (await api.get("/v1/nodes")).each("Name") == ["one"]


async def test_a_refused_registration_is_not_told_that_it_was_registered(api):
    status, (warning,) = await put(api, "/v1/nodes", b'{"Node": {}}' + ONE)

    assert status == 400
    assert warning.endswith("only the first was read")


@pytest.mark.parametrize(
    ("body", "causes"),
    [
        (ONE.replace(b"one", b"k\xf61"), ["not UTF-8"]),
        (ONE.replace(b"one", rb"k\udcf61"), ["lone surrogate"]),
        (ONE + b" s3cr3t", ["the rest was ignored"]),
        (ONE + b"\0", ["the rest was ignored"]),
        (ONE + "\u00a0".encode(), ["the rest was ignored"]),
        (ONE + b"\xff", ["not UTF-8", "the rest was ignored"]),
        (ONE + b" \t\r\n", []),
        (b"\xef\xbb\xbf" + ONE + b"\r\n", []),
        (b"\xef\xbb\xbf" + ONE.replace(b"one", "\ufffd".encode()), []),
        (b"\xef\xbb\xbf" + ONE.replace(b"one", rb"\ufffd\ud83d\ude00"), []),
    ],
)
async def test_a_body_gets_a_warning_only_if_characters_are_replaced_or_trailing_bytes_ignored(
    api, body, causes
):
    status, warnings = await put(api, "/v1/nodes", body)

    assert status == 200
    for cause, warning in zip(causes, warnings, strict=True):
        assert cause in warning
        assert "s3cr3t" not in warning


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body"),
    [
        (f"{NODE_PATH}/drain", GENTLE),
        (f"{NODE_PATH}/drain?enable=true", GENTLE),
        (f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"}),
        (f"{NODE_PATH}/purge", {"Reason": "old"}),
        (f"{NODE_PATH}/hold/me", {}),
        ("/v1/nodes/give-up", {"NodeIDs": []}),
        ("/v1/node/pools", {"Name": "gpu"}),
        ("/v1/jobs", {"Job": job_body()}),
    ],
)
async def test_other_routes_warn_once_of_a_second_object(api, path, body):
    await api.register()

    assert await put(api, path, json.dumps(body) * 2) == (200, [
        "the body has a second object after its JSON value: only the first was read"
    ])  # fmt: skip


@pytest.mark.parametrize("key", ["DrainSpec", "drainspec"])
async def test_a_body_that_also_starts_a_drain_overrides_the_enable_parameter(api, key):
    await api.register()
    body = {key: GENTLE["DrainSpec"], "Meta": {"a": "b"}}

    assert await put(api, f"{NODE_PATH}/drain?enable=true", body) == (200, [])

    node = await api.read()
    assert node["DrainStrategy"].items() >= GENTLE["DrainSpec"].items()
    assert node["LastDrain"]["Meta"] == {"a": "b"}


@pytest.mark.parametrize(
    ("body", "eligibility"),
    [
        ({"DrainSpec": None}, "ineligible"),
        ({"DrainSpec": None, "MarkEligible": True}, "eligible"),
        ({}, "eligible"),
        ("null", "eligible"),
        (None, "eligible"),
    ],
)
async def test_a_body_that_also_ends_a_drain_overrides_enable_false(
    api, body, eligibility
):
    await api.register()
    await api.put(f"{NODE_PATH}/drain", GENTLE)

    assert await put(api, f"{NODE_PATH}/drain?enable=false", body) == (200, [])

    node = await api.read()
    assert (node["Drain"], node["SchedulingEligibility"]) == (False, eligibility)
