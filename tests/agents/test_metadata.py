"""Tests how our agent applies and saves the changes of `node meta apply`."""

import pytest

from nodestate.agents.host.local import LocalStore
from nodestate.agents.host.metadata import Metadata
from nodestate.errors import ConfigError, RpcError
from nodestate.model.node_meta import METADATA_BYTES_MAX
from nodestate.wire.sizes import ENTRIES_MAX

STATIC = {"rack": "r1", "spare": "yes"}


async def test_dynamic_metadata_overrides_static_metadata_and_survives_a_restart(
    tmp_path,
):
    first = Metadata(STATIC, LocalStore(tmp_path))
    await first.apply({"rack": "r2", "new": "", "gone": "x"})

    applied = await first.apply({"spare": None, "gone": None})

    assert applied == Metadata(STATIC, LocalStore(tmp_path)).current
    assert applied.meta == {"rack": "r2", "new": ""}
    assert applied.dynamic == {"rack": "r2", "new": "", "spare": None}
    assert applied.static == STATIC


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        *(({key: "x"}, "is invalid") for key in ("", "-a", "a..b", "a b", "a.1")),
        ({"a": "x" * METADATA_BYTES_MAX}, "METADATA_BYTES_MAX"),
        ({f"k{number}": "" for number in range(ENTRIES_MAX)}, "ENTRIES_MAX"),
    ],
)
async def test_a_refused_update_changes_no_metadata(tmp_path, changes, reason):
    metadata = Metadata(STATIC, LocalStore(tmp_path))

    with pytest.raises(RpcError, match=reason):
        await metadata.apply({"rack": "r2", **changes})

    assert (
        metadata.current.meta
        == Metadata(STATIC, LocalStore(tmp_path)).current.meta
        == STATIC
    )


async def test_metadata_that_cannot_be_saved_is_not_applied(tmp_path):
    metadata = Metadata(STATIC, LocalStore(tmp_path / "none/none"))

    with pytest.raises(RpcError, match="not saved"):
        await metadata.apply({"rack": "r2"})

    assert metadata.current.meta == STATIC


def test_the_error_for_a_damaged_metadata_file_names_the_file(tmp_path):
    (tmp_path / "meta.json").write_text("[]")

    with pytest.raises(ConfigError, match=r"meta\.json is damaged"):
        Metadata(STATIC, LocalStore(tmp_path))
