"""`var …`, and the client's methods behind it, against the real handlers."""

import json

import pytest

from tests.api.conftest import running_api


@pytest.fixture
async def var(run):
    async with running_api() as api:

        async def var(verb, rest="", **more):
            address = f"-address http://127.0.0.1:{api.port}"
            return await run(f"var {verb} {address} {rest}", **more)

        yield var


async def test_a_variable_is_put_shown_listed_and_purged(var, tmp_path):
    (tmp_path / "pem").write_text("one\ntwo\n")

    put = await var("put", f"/app/db/ user=a=b pem=@{tmp_path}/pem")

    assert put.code == 0
    assert json.loads((await var("get", "-json app/db")).out)["Items"] == {
        "user": "a=b",
        "pem": "one\ntwo\n",
    }
    assert (await var("get", "-item pem app/db")).out == "one\ntwo\n"
    assert "user = a=b" in (await var("get", "app/db")).out
    assert "app/db" in (await var("list", "app/")).out
    assert (await var("purge", "app/db")).code == 0
    assert (await var("list")).out == "No variables found\n"


async def test_a_variable_is_replaced_only_on_purpose(var):
    index = json.loads((await var("put", "-json a k=hidden")).out)["ModifyIndex"]

    refused = await var("put", "a k=2")

    assert (refused.code, "-force" in refused.hint) == (1, True)
    assert "hidden" not in refused.err
    assert (await var("purge", f"-check-index {index + 1} a")).code == 1
    assert (await var("put", f"-check-index {index} a k=2")).code == 0
    assert (await var("put", "-force a k=3")).code == 0


async def test_a_word_that_is_no_item_is_not_quoted(var):
    refused = await var("put", "a k=1 hidden")

    assert (refused.code, "hidden" in refused.err) == (1, False)
