import pytest

from tests.takeover.snapshots import Edited


@pytest.fixture
def edited(tmp_path):
    return Edited(tmp_path)
