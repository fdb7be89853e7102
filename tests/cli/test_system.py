"""`system gc`, `system reconcile summaries`."""

import pytest

from tests.cli.conftest import Ran
from tests.scripted_server import Answer


@pytest.mark.parametrize("line", ["system gc", "system reconcile summaries"])
async def test_system_commands_succeed_in_silence(scripted, run, line):
    scripted.on(f"/v1/{line.replace(' ', '/')}", Answer(""))

    assert await run(line) == Ran(0, "", "")
    assert [asked.method for asked in scripted.asked] == ["PUT"]
