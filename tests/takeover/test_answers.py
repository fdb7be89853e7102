"""Tests that a cluster imported from Nomad answers as Nomad did, except as
`deviations.toml` lists.
"""

import json
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from nodestate.storage.encryption import KEYRING_FILE
from tests.compat import deviations
from tests.compat.comparison import ANYTHING, Expected
from tests.server.api.conftest import running_api
from tests.takeover.snapshots import BUSY, RECORDED, recorded

SAVED_AT_NS = 1_798_223_760 * 10**9
HOUR_NS = 3600 * 10**9


def job_in_any_status(value):
    if "Job" not in value:
        return value
    return value | {"Job": value["Job"] | {"Status": ANYTHING, "Stable": ANYTHING}}


@pytest.fixture
def listed(monkeypatch):
    monkeypatch.setitem(
        deviations.RULES,
        "job_in_any_status",
        lambda one, _: replace(one, json=one.json and job_in_any_status(one.json)),
    )
    text = Path(__file__).with_name("deviations.toml").read_text()
    return [
        deviations._read(entry | {"file": file})
        for entry in tomllib.loads(text)["deviation"]
        for file in entry["file"].split()
    ]


def differences(expected, found, place):
    if type(expected) is type(found) is dict:
        for key in sorted(expected.keys() | found.keys()):
            if key in expected and key in found:
                yield from differences(expected[key], found[key], f"{place}.{key}")
            else:
                yield f"{place}.{key} is {'new' if key in found else 'missing'}"
    elif type(expected) is type(found) is list and len(expected) == len(found):
        for pair in zip(by_id(expected), by_id(found), strict=True):
            yield from differences(*pair, f"{place}[]")
    elif expected not in (found, ANYTHING):
        yield f"{place} is {found!r}, expected {expected!r}"


def by_id(items):
    if not (items and isinstance(items[0], dict)):
        return items
    return sorted(items, key=lambda one: one.get("ID") or one.get("AccessorID", ""))


def serve(api, imported):
    api.replica._state, api.replica._index = imported.state, imported.index
    api.clock._now_ns = SAVED_AT_NS
    api.disk.replace_file(KEYRING_FILE, b"".join(k.line for k in imported.root_keys))
    tokens = imported.state.acl_tokens
    return {
        tokens[id_].name: {"X-Nomad-Token": secret.reveal()}
        for id_, secret in imported.state.acl_secrets.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize(("folder", "count"), [(RECORDED, 68), (BUSY, 48)])
async def test_an_imported_cluster_answers_as_nomad_did_except_for_listed_deviations(
    listed, folder, count
):
    answers = json.loads((folder / "answers.json").read_text())
    meant, wrong = deviations.DeviationList(folder.name, listed), []
    async with running_api(acl_enabled=True) as api:
        headers = serve(api, recorded(folder))["Bootstrap Token"]
        for path, answer in answers.items():
            expected = meant.apply(path, Expected(200, {}, answer), None)
            ours = await api.get(path, headers)
            assert ours.status == expected.status, path
            if ours.status == 200:
                wrong += differences(expected.json, ours.json, path)

    assert len(answers) == count
    wrong += meant.unused()
    assert not wrong, "\n".join(wrong)


async def test_tokens_keep_their_rights_until_they_expire():
    async with running_api(acl_enabled=True) as api:
        tokens = serve(api, recorded())

        async def statuses(name):
            paths = ("/v1/job/plain?namespace=shop", "/v1/job/web")
            return [(await api.get(path, tokens[name])).status for path in paths]

        assert await statuses("reader") == await statuses("by role") == [200, 403]
        api.clock._now_ns += 20 * HOUR_NS
        assert await statuses("reader") == [200, 403]
        assert await statuses("by role") == [403, 403]


async def test_bootstrap_stays_closed_with_nomads_reset_index():
    async with running_api(acl_enabled=True) as api:
        serve(api, recorded())

        answer = await api.put("/v1/acl/bootstrap")

    assert answer.text == "ACL bootstrap already done (reset index: 8)"
