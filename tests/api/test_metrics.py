"""The two forms in which measures are sent."""

from nodestate.ports import ServerAddress


async def test_the_default_is_nomads_json(api):
    answer = await api.get("/v1/metrics")

    assert answer.status == 200
    assert answer.headers["content-type"] == "application/json"
    assert {"Timestamp", "Gauges", "Points", "Counters", "Samples"} == {*answer.json}
    assert answer.nomad_headers() == set()


async def test_prometheus_gets_its_text(api):
    answer = await api.get("/v1/metrics?format=prometheus")

    assert answer.headers["content-type"].startswith("text/plain; version=0.0.4")
    assert "# TYPE nodestate_api_connections gauge" in answer.text
    assert "nodestate_api_connections 1" in answer.text


async def test_any_server_has_the_metrics_of_those_that_answer(api):
    api.leadership.addresses += (
        ServerAddress("server2", "127.0.0.1:5647", "127.0.0.1:5646"),
        ServerAddress("server3", "127.0.0.1:6647", "127.0.0.1:6646"),
    )
    api.leadership.leader_id = None
    value = 2
    api.metrics.gauge("nodestate_test_value", "Differs by server.", lambda: value)
    api.leader_calls.peer_metrics["server2"] = (await api.get("/v1/metrics")).body
    value = 1

    own, peer, dead = (await api.get("/v1/metrics/servers?prefix=nodestate_test")).json

    assert [one["Value"] for one in own["Metrics"]["Gauges"]] == [1]
    assert [one["Value"] for one in peer["Metrics"]["Gauges"]] == [2]
    assert dead == {"Name": "server3", "Voter": True, "Metrics": None}
