"""Helpers for an API with ACLs: bootstrap it, and send requests with a chosen token."""

NODE_READ = 'node { policy = "read" }'
UNKNOWN_SECRET = "11111111-2222-3333-4444-555555555555"


def as_who(secret, **more):
    """Return the headers of a request with this token secret; `more` are further headers."""
    headers = {"X-Nomad-Token": secret} if secret else {}
    return headers | {name.replace("_", "-"): text for name, text in more.items()}


class Acls:
    """A bootstrapped API, with the management token that requests carry by default."""

    def __init__(self, api, bootstrapped):
        self.api = api
        self.secret = bootstrapped["SecretID"]
        self.accessor = bootstrapped["AccessorID"]

    async def get(self, path, secret=None):
        return await self.ask("GET", path, secret=secret)

    async def put(self, path, body=None, secret=None, **more):
        return await self.ask("PUT", path, body, secret, **more)

    async def delete(self, path, secret=None):
        return await self.ask("DELETE", path, secret=secret)

    async def ask(self, method, path, body=None, secret=None, **more):
        """Send a request with `secret`: by default the management token's, and none if `""`."""
        headers = as_who(self.secret if secret is None else secret, **more)
        return await self.api.ask(method, path, body, headers)

    async def policy(self, name, rules=NODE_READ, **fields):
        body = {"Name": name, "Rules": rules, **fields}
        answer = await self.put(f"/v1/acl/policy/{name}", body)
        assert answer.status == 200, answer.text
        return answer

    async def token(self, *policies, **fields):
        """Create a client token with these policies, and return its JSON."""
        body = {"Name": "t", "Type": "client", "Policies": list(policies), **fields}
        answer = await self.put("/v1/acl/token", body)
        assert answer.status == 200, answer.text
        return answer.json

    async def role(self, name, *policies):
        body = {"Name": name, "Policies": [{"Name": policy} for policy in policies]}
        answer = await self.put("/v1/acl/role", body)
        assert answer.status == 200, answer.text
        return answer.json


async def bootstrapped(api):
    """Bootstrap the API's ACLs, and return an `Acls` with the new management token."""
    answer = await api.put("/v1/acl/bootstrap")
    assert answer.status == 200, answer.text
    return Acls(api, answer.json)
