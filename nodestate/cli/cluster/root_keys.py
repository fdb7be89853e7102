"""`operator root keyring`: the keys that encrypt variables."""

from collections.abc import Iterable
from typing import Final

from nodestate.cli.flags import switch
from nodestate.cli.lookup import guess_text, is_guess
from nodestate.cli.session import CommandError, Session, command
from nodestate.cli.terminal import columns, point_in_time, short_id
from nodestate.client import Client
from nodestate.client.reads import Query
from nodestate.wire.variables import RootKeyShown

_OUTPUT_FLAGS: Final = [
    switch("verbose", "show whole ids"),
    switch("json", "write the answer as JSON"),
]


@command(
    "operator root keyring list",
    does="read",
    flags=_OUTPUT_FLAGS,
    error_prefix="Error listing root keys",
)
async def _list(session: Session, client: Client) -> None:
    """List the keys that encrypt variables."""
    keys = await client.variables.root_keys()
    if not session.wrote_json(keys):
        session.console.output(_table(session, keys) if keys else "No root keys found")


@command(
    "operator root keyring rotate",
    "-full",
    does="write",
    flags=[
        switch("full", "also encrypt the existing variables again, in the background"),
        *_OUTPUT_FLAGS,
    ],
    error_prefix="Error rotating the root key",
)
async def _rotate(session: Session, client: Client) -> None:
    """Encrypt variables with a new key from now on."""
    key = await client.variables.rotate_root_key(full=session.args.full)
    if session.wrote_json(key):
        return
    session.console.output(_table(session, [key]))
    session.console.output(
        "\nIf the servers have backup_public_keys, their next backup holds the new key.\n"
        "Otherwise back it up: nodestate operator snapshot save -keyring <file> <file>"
    )


@command(
    "operator root keyring remove",
    "8d87a371",
    does="destroy",
    flags=_OUTPUT_FLAGS,
    error_prefix="Error removing the root key",
)
async def _remove(session: Session, client: Client, key: str) -> None:
    """Erase an unused key from every server.

    No variable may still need the key. Save the keyring first.
    """
    keys = await client.variables.root_keys(Query(consistent=True))
    found = [one.key_id for one in keys if one.key_id.startswith(key.lower())]
    if len(found) > 1:
        raise CommandError(f'"{key}" does not identify one key: give more of the id')
    if found and is_guess(key):
        raise CommandError(guess_text("key", key, found[0]))
    removed = await client.variables.remove_root_key(found[0] if found else key)
    if not session.wrote_json(removed):
        session.console.output(f"Removed encryption key {removed.key_id}")
        session.console.output(
            f"Snapshots from {point_in_time(removed.used_from_time)} to "
            f"{point_in_time(removed.used_until_time)} need it: "
            "restore those with a -keyring from before the removal, "
            "or with -identity if their keys are sealed"
        )


def _table(session: Session, keys: Iterable[RootKeyShown]) -> str:
    rows = [
        [
            short_id(one.key_id, verbose=session.args.verbose),
            one.state,
            point_in_time(one.create_time),
        ]
        for one in sorted(keys, key=lambda one: one.create_time)
    ]
    return columns([["Key", "State", "Create Time"], *rows])
