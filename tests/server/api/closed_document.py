"""The OpenAPI document, made strict for tests: an answer may have no undocumented field."""

from nodestate.server.api.openapi import describe
from nodestate.server.api.routes import ROUTES


def closed_document():
    document = describe(ROUTES)
    for schema in document["components"]["schemas"].values():
        if schema.get("additionalProperties") is True:
            schema["additionalProperties"] = False
    return document
