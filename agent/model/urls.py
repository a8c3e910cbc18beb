"""Removes secrets from the URLs in a text, before the text is logged or shown.

A URL can hold a secret in its user info, its path or its query, as that of a Slack webhook does.
"""

import re
from typing import Final

_URL: Final = re.compile(
    r"://"
    r"(?:[^/\s]*@)?"  # the user and password
    r"([^/?#\s]*)"  # the host and port, which are kept
    r"(?:\S*[^\s.,:;)'\"])?"  # the path, query and fragment, but not the punctuation that follows the URL
)


def redact_urls(text: str) -> str:
    """Return the text with each URL cut down to its scheme, host and port.

    For example, "see https://user:pw@example.com/hook?key=1." becomes "see https://example.com.".
    """
    return _URL.sub(r"://\1", text)
