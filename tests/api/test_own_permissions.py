"""`GET /v1/acl/permissions`."""

from tests.api.guarding import guard

PATH = "/v1/acl/permissions"
RULES = """
node { policy = "write" }
agent { policy = "read" }
operator { policy = "deny" }
namespace "*" { capabilities = ["read-logs"] }
namespace "default" { policy = "deny" }
node_pool "def*" { policy = "read" }
"""


async def test_globs_and_denials_are_resolved(guarded):
    world = await guard(guarded)

    shown = (await world.get(PATH, world.may(some=RULES))).json

    assert (shown["Node"], shown["Agent"], shown["Operator"]) == ("write", "read", "")
    assert shown["Namespaces"] == {"team": ["read-logs"]}
    assert shown["NodePools"] == {"default": ["read"]}


async def test_without_a_token_no_name_is_given_away(guarded):
    await guard(guarded)

    shown = (await guarded.get(PATH)).json

    assert {key for key in shown if shown[key]} == {"ACLsEnabled", "AccessorID", "Name"}


async def test_without_acls_everything_is_allowed(api):
    shown = (await api.get(PATH)).json

    assert (shown["ACLsEnabled"], shown["Management"]) == (False, True)
    assert "submit-job" in shown["Namespaces"]["default"]
