"""Asks a server for all that it stores, and compares the answers of two releases."""

from urllib.parse import quote

RECORD_PATHS = {
    (3, "/v1/nodes"): ["/v1/node/{ID}"],
    (3, "/v1/node/pools"): [],
    (3, "/v1/jobs"): ["/v1/job/{ID}/versions"],
    (3, "/v1/allocations"): ["/v1/allocation/{ID}"],
    (3, "/v1/evaluations"): [],
    (3, "/v1/acl/tokens"): ["/v1/acl/token/{AccessorID}"],
    (3, "/v1/acl/policies"): ["/v1/acl/policy/{Name}"],
    (3, "/v1/acl/roles"): [],
    (3, "/v1/operator/scheduler/configuration"): [],
    (4, "/v1/deployments"): [],
    (4, "/v1/scaling/policies"): [],
    (5, "/v1/namespaces"): [],
    (5, "/v1/vars?namespace=*"): ["/v1/var/{Path}?namespace={Namespace}"],
    (5, "/v1/services"): [],
    (6, "/v1/operator/keyring/keys"): [],
    (6, "/v1/node-rules"): ["/v1/node-rule/{Name}/status"],
}
"""By the state version that brings a list, and its path: the paths of each record in the list."""
HISTORY_VERSION = 5


def read_records(user, version):
    """Return every list and every record, by path."""
    found = {}
    for (since, path), details in RECORD_PATHS.items():
        if since <= version:
            found[path] = user.get(path)
            for detail in details:
                for one in found[path]:
                    fields = {key: quote(str(value)) for key, value in one.items()}
                    record = detail.format(**fields)
                    found[record] = user.get(record)
    return found


def read_history(user):
    """Return all entries of the history, oldest first."""
    entries, token = [], ""
    while True:
        page = user.ask("GET", f"/v1/history?namespace=*&per_page=500{token}")
        assert page.status == 200, page.text
        entries += page.json["Entries"]
        if not page.headers.get("x-nomad-nexttoken"):
            return sorted(entries, key=lambda one: one["Index"])
        token = f"&next_token={quote(page.headers['x-nomad-nexttoken'])}"


def without_indexes(answer):
    """Return an answer without its indexes, which a restore into a shorter log lowers."""
    if isinstance(answer, dict):
        return {
            key: without_indexes(value)
            for key, value in answer.items()
            if not key.endswith("Index")
        }
    if isinstance(answer, list):
        return [without_indexes(one) for one in answer]
    return answer


def _by_key(answer):
    """Return a list of records as a map by their ids or names, and anything else as it is."""
    if isinstance(answer, list) and all(isinstance(one, dict) for one in answer):
        keyed = {one.get("ID", one.get("Name")): one for one in answer}
        if len(keyed) == len(answer) and None not in keyed:
            return keyed
    return answer


def differences(then, now, where=""):
    """Yield a line for each difference. A new field is none, and neither is the order of records."""
    if isinstance(then, dict) and isinstance(now, dict):
        for key, value in then.items():
            if key in now:
                yield from differences(value, now[key], f"{where}.{key}")
            else:
                yield f"{where}.{key}: {value!r} then, gone now"
    elif isinstance(old := _by_key(then), dict) and isinstance(
        new := _by_key(now), dict
    ):
        yield from differences(old, new, where)
        yield from (f"{where}.{id_}: new now" for id_ in new.keys() - old.keys())
    elif isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        for number, pair in enumerate(zip(then, now, strict=True)):
            yield from differences(*pair, f"{where}[{number}]")
    elif then != now:
        yield f"{where}: {then!r} then, {now!r} now"
