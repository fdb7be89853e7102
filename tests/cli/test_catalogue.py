"""Commands are found by the module that has them."""

import pytest

from nodestate.cli.main import MODULES, all_commands, find


def test_every_beginning_is_that_of_a_command():
    for beginning in MODULES:
        assert any(f"{name} ".startswith(f"{beginning} ") for name in all_commands())


@pytest.mark.parametrize(
    "words", [[], [""], ["node"], ["node", "pool"], ["node", "-x", "status"], ["nod"]]
)
def test_what_names_no_command(words):
    assert find(words) == (None, words)
