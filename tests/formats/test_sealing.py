"""Tests which of age's keys seal and unseal."""

import pytest

from nodestate.errors import TextError
from nodestate.formats.sealing import new_key_pair, seal, unseal

POST_QUANTUM = b"# public key: age1pq1qqqq\nAGE-SECRET-KEY-PQ-1QQQQ\n"


@pytest.mark.parametrize("layout", [b"%b" + POST_QUANTUM, POST_QUANTUM + b"%b"])
def test_a_post_quantum_key_beside_the_right_one_is_skipped(tmp_path, layout):
    public, private = new_key_pair()
    (tmp_path / "key").write_bytes(layout % private)

    assert unseal(seal(b"keys", [public]), tmp_path / "key") == b"keys"


@pytest.mark.parametrize(
    ("content", "said"),
    [(POST_QUANTUM, "made without -pq"), (b"AGE-SECRET-KEY-1QQQQ", "is damaged")],
)
def test_only_a_broken_classic_key_is_called_damaged(tmp_path, content, said):
    public, _ = new_key_pair()
    (tmp_path / "key").write_bytes(content)

    with pytest.raises(TextError, match=said):
        unseal(seal(b"keys", [public]), tmp_path / "key")
