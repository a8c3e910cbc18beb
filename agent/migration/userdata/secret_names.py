"""Tells from the name of a variable, flag or setting whether its value is a secret.

A weak password does not look random, so only its name gives it away when userData is imported. The name is split into
lowercase words, so that ``DB_PASS``, ``--db-pass`` and ``dbPass`` are treated alike.

Many names mention a secret without containing one, and removing their values would break the script. For example,
``SECRET_KEY_BASE`` and ``VAULTTOKEN`` are secrets, but ``TOKEN_FILE``, ``MAX_TOKENS`` and ``GPG_KEY`` are not.
"""

import re
from typing import Final

_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
"""Splits ``myAPIKey_2`` into my, API and Key. Digits and punctuation are dropped."""
_PASSWORD: Final = re.compile(r"password|(?<!no)passwd|passphrase")
"""Finds a word for a password, but not sudo's ``NOPASSWD``."""
_SECRET_SUBSTRING: Final = re.compile(
    r"secret|token|credential|(api|app|access|private|license|auth|activation|master)key|activationcode|keydata"
)
"""These count even inside another word, as in VAULTTOKEN."""
_SECRET_WORD: Final = re.compile(
    r"(db|root|admin|user|ssh|smtp|mysql|pg|(src|dest)?(store|key))?(pass|pwd|pw)|auth(tok)?|creds|psk|pat|salt|sig"
)
"""These count only as whole words, because they are also part of "bypass", "author" and "path"."""
_PUBLIC_KEY_WORDS: Final = frozenset(
    {"public", "pub", "authorized", "host", "gpg", "apt", "repo", "recv", "kms"}
    | {"tag", "label", "taint", "topology", "object", "s", "cache"}  # "s" is what is left of S3.
)
"""In a name with one of these words, "key" means a public key or a lookup key, as in GPG_KEY or S3_KEY."""
_METADATA_WORDS: Final = frozenset(
    {"file", "path", "dir", "url", "uri", "endpoint", "id", "name", "arn", "ref", "param", "parameter", "bucket"}
    | {"region", "source", "provider", "helper", "process", "stdin", "type", "mode", "method", "version", "port"}
    | {"ttl", "seconds", "days", "timeout", "length", "size", "verification", "policy"}
)
"""A name that ends in one of these words says where a secret is or how it is used, as in TOKEN_FILE."""


def is_secret_name(name: str) -> bool:
    """Return whether a value of this name is a secret."""
    words = [word.lower() for word in _WORD.findall(name)]
    if not words:
        return False
    first_word = words[0]
    last_word = words[-1]
    if last_word in _METADATA_WORDS or first_word in {"max", "min"}:
        return False

    joined_words = "".join(words)
    if _PASSWORD.search(joined_words):
        return True
    # This must follow the test above: a password can be guessed from its hash. Other hashes are public, such as that
    # of the CA in kubeadm's --discovery-token-ca-cert-hash.
    if last_word == "hash":
        return False

    has_several_words = len(words) > 1  # on its own, "key" is a field of taints and tags
    is_secret_key = has_several_words and "key" in words and _PUBLIC_KEY_WORDS.isdisjoint(words)
    is_private_key = has_several_words and last_word == "private"  # as in cloud-init's rsa_private
    has_secret_word = any(_SECRET_WORD.fullmatch(word) for word in words)
    return is_secret_key or is_private_key or has_secret_word or _SECRET_SUBSTRING.search(joined_words) is not None
