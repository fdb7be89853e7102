"""What a second terminal sees of a cluster, and does to it."""

from cluster.operate import to_table
from cluster.probe import ServerAnswer
from cluster.real.servers import Standing
from nodestate.processes import lay_out


def test_a_table_says_how_far_each_server_is(tmp_path):
    servers = lay_out(tmp_path)
    standings = [
        Standing(role="leader", term=7, commit_index=120, applied_index=120),
        Standing(
            role="follower",
            term=7,
            commit_index=118,
            applied_index=110,
            digest_index=100,
            digest="ab12",
        ),
        Standing(),
    ]
    answers = [ServerAnswer("x"), ServerAnswer("x"), ServerAnswer(problem="is away")]

    lines = to_table(servers, answers, standings, {"server1": "70 MiB"}).splitlines()

    assert lines[0].split()[:6] == [
        "SERVER",
        "ROLE",
        "TERM",
        "COMMIT",
        "APPLIED",
        "LAG",
    ]
    assert lines[1].split()[:8] == [
        "server1",
        "leads",
        "7",
        "120",
        "120",
        "0",
        "-",
        "70",
    ]
    assert lines[2].split()[:7] == [
        "server2",
        "follows",
        "7",
        "118",
        "110",
        "10",
        "ab12@100",
    ]
    assert lines[3].split()[:7] == ["server3", "down", *"-----"]
    assert lines[4] == "server3: is away"
