"""An API with ACLs on that was bootstrapped, and how to ask it as somebody."""

NODE_READ = 'node { policy = "read" }'
UNKNOWN_SECRET = "11111111-2222-3333-4444-555555555555"


def as_who(secret, **more):
    """Return the headers of somebody's request."""
    headers = {"X-Nomad-Token": secret} if secret else {}
    return headers | {name.replace("_", "-"): text for name, text in more.items()}


class Acls:
    """An API, and the secret of its management token."""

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
        """Ask as the manager, unless another secret is given; an empty one is none."""
        headers = as_who(self.secret if secret is None else secret, **more)
        return await self.api.ask(method, path, body, headers)

    async def policy(self, name, rules=NODE_READ, **fields):
        body = {"Name": name, "Rules": rules, **fields}
        answer = await self.put(f"/v1/acl/policy/{name}", body)
        assert answer.status == 200, answer.text
        return answer

    async def token(self, *policies, **fields):
        """Make a token of a client, and return it."""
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
    """Bootstrap, and return how to go on."""
    answer = await api.put("/v1/acl/bootstrap")
    assert answer.status == 200, answer.text
    return Acls(api, answer.json)
