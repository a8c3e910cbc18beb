"""Lists the words by which a volume's name or path suggests data, or scratch files.

A hostPath or emptyDir volume is lost with its node, and Joinery does not remove a node that has data. But most of these
volumes hold only *scratch* files, such as caches, logs and sockets. If they all counted as data, hardly any node could
be removed. No field tells the two apart, so Joinery goes by names: /var/lib/mysql is data, and /tmp is not.

``host_path_data`` and ``empty_dir_data`` share these words, and each weighs them in its own way. A false alarm blocks
the removal of a node, and a miss can lose the data with it.
"""

import re
from typing import Final

SCRATCH_WORDS: Final = frozenset({"binaries", "log", "logs", "scratch", "socket", "sockets", "temp", "tmp"})
"""These count only as whole words, so neither blog nor template is scratch."""
_DATA_DIRECTORIES: Final = ("/bitnami/", "/srv/", "/var/lib/")
_WORD: Final = re.compile(r"\w+")


def split_words(text: str) -> list[str]:
    """Return the words of a name or path. Slashes, dashes and dots separate words, but underscores do not."""
    return _WORD.findall(text)


def suggests_data(text: str) -> bool:
    """Return whether a name or path, in lower case, suggests data."""
    return (
        "data" in text.replace("datadog", " ")  # Datadog is a monitoring agent
        or "storage" in text
        or "upload" in text
        or text.startswith(_DATA_DIRECTORIES)
        or ("db" in text and any(word.endswith("db") for word in split_words(text)))  # as in mongodb
    )
