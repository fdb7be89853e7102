"""When a node was changed, by whom and why: in its record and in the event stream."""

import pytest

from nodestate.history import decode_entry, encode_entry
from nodestate.model.encoding import MSGPACK
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.text import format_rfc3339
from tests.api.conftest import NODE_PATH
from tests.api.guarding import DRAIN, READER, guard
from tests.api.streaming import streaming
from tests.fsm.acls import delete_tokens, new_token, put_tokens, secret_of, uuid

CLOSE = {"Eligibility": "ineligible"}
each_change = pytest.mark.parametrize(
    ("action", "body"), [("eligibility", CLOSE), ("drain", DRAIN), ("purge", {})]
)


async def line_at(api, index, details="true", headers=None):
    query = f"topic=Node&index={index}&details={details}"
    async with streaming(api, query, headers) as stream:
        assert await stream.line() == {}
        return await stream.line()


@each_change
async def test_the_stream_has_details_only_if_asked(api, action, body):
    registered = await api.register()
    done = await api.put(f"{NODE_PATH}/{action}", {**body, "Reason": '<new> "disk"'})

    line = await line_at(api, done.index)

    assert line.pop("Details") == {
        "Time": format_rfc3339(api.clock.now_ns()),
        "Actor": "anonymous",
        "ActorName": "",
        "Reason": '<new> "disk"',
    }
    assert line["Events"][0].pop("Previous") == {
        "Status": "ready",
        "SchedulingEligibility": "eligible",
        "Drain": False,
    }
    assert await line_at(api, done.index, "false") == line
    assert "Previous" not in (await line_at(api, registered.index))["Events"][0]


@each_change
@pytest.mark.parametrize("reason", ["x" * 513, 7], ids=["long", "number"])
async def test_a_bad_reason_changes_nothing(api, action, body, reason):
    registered = await api.register()

    answer = await api.put(f"{NODE_PATH}/{action}", {**body, "Reason": reason})

    assert answer.status == 400
    assert "at Reason" in answer.text
    assert api.replica.applied_index() == registered.index


async def test_the_name_of_a_token_outlives_it(guarded):
    world = await guard(guarded)
    world.apply(put_tokens(new_token(30, name="oncall", policies=("writing",))))
    body = {**CLOSE, "Reason": "fan"}
    done = await world.put(f"{NODE_PATH}/eligibility", secret_of(30), body)
    world.apply(delete_tokens(uuid(30)))

    event = (await world.get(NODE_PATH, READER)).json["Events"][-1]
    line = await line_at(guarded, done.index, headers={"X-Nomad-Token": READER})

    assert event["Details"] == {
        "actor": uuid(30),
        "actor_name": "oncall",
        "reason": "fan",
    }
    assert line["Details"]["Actor"] == uuid(30)
    assert line["Details"]["ActorName"] == "oncall"


async def test_a_drain_keeps_its_reasons_beside_its_meta_and_the_next_has_its_own(api):
    await api.register()
    path = f"{NODE_PATH}/drain"
    await api.put(path, {**DRAIN, "Meta": {"ticket": "7"}, "Reason": "a"})
    await api.put(path, {"DrainSpec": None, "Reason": "b"})
    first = (await api.read())["LastDrain"]["Meta"]
    await api.put(path, {**DRAIN, "Reason": "c"})

    node = await api.read()

    assert first == {"ticket": "7", "message": "a", "cancel_message": "b"}
    assert node["LastDrain"]["Meta"] == {"message": "c"}
    assert [one["Details"] for one in node["Events"][1:]] == [
        {"reason": reason} for reason in "abc"
    ]


async def test_the_message_of_the_nomad_command_is_a_reason_in_the_stream(api):
    await api.register()
    done = await api.put(f"{NODE_PATH}/drain", {**DRAIN, "Meta": {"message": "fan"}})

    assert (await line_at(api, done.index))["Details"]["Reason"] == "fan"


@each_change
async def test_during_an_upgrade_a_reason_does_not_enter_the_state(
    make_api, action, body
):
    tables = []
    for reason in ("", "fan"):
        api = await make_api()
        api.replica.state().settings[VERSION] = StateVersion(number=3)
        await api.register()
        done = await api.put(f"{NODE_PATH}/{action}", {**body, "Reason": reason})
        assert (await line_at(api, done.index))["Details"]["Reason"] == reason
        tables.append(api.replica.state().nodes)

    assert tables[0] == tables[1]


async def test_details_are_stored_and_entries_without_them_are_read(api):
    await api.register()
    done = await api.put(f"{NODE_PATH}/eligibility", {**CLOSE, "Reason": "fan"})
    history = api.replica.history
    entry = history.next_entry(done.index)

    stored = decode_entry(encode_entry(entry))
    older = decode_entry(MSGPACK.encode([entry.index, 1, entry.events]))
    history.restore([older], missing_index=0, up_to_index=done.index)

    assert (stored.attribution, stored.decoded()) == (entry.attribution, entry.events)
    assert list(await line_at(api, done.index)) == ["Index", "Events"]
