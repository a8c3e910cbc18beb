"""Helpers that test_error_messages.py shares with other tests."""

import json

from agent.manifests import check_documents, load_documents


def lines(obj: object) -> list[str]:
    found = load_documents(json.dumps(obj), "f")
    assert not found.errors
    return [fault.path_and_message for fault in check_documents(found.documents).errors]
