"""Tells from the name of a variable, flag or setting whether its value is a secret, such as SECRET_KEY_BASE."""

import re
from typing import Final

_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_PASSWORD: Final = re.compile(r"password|(?<!no)passwd|passphrase")
_SECRET_ANYWHERE: Final = re.compile(
    r"secret|token|credential|(api|app|access|private|license|auth|activation|master)key|activationcode|keydata"
)
"""These count even inside another word, as in VAULTTOKEN."""
_SECRET_WORD: Final = re.compile(r"(db|root|admin|user|ssh|smtp|mysql|pg)?(pass|pwd|pw)|auth|creds|psk|pat|salt|sig")
"""These count only as whole words, because they are also part of "bypass", "author" and "path"."""
_KINDS_OF_PUBLIC_KEY: Final = frozenset(
    {"public", "pub", "authorized", "host", "gpg", "apt", "repo", "recv", "kms"}
    | {"tag", "label", "taint", "topology", "object", "s", "cache"}  # "s" is what is left of S3.
)
_ABOUT_A_SECRET: Final = frozenset(
    {"file", "path", "dir", "url", "uri", "endpoint", "id", "name", "arn", "ref", "param", "parameter", "bucket"}
    | {"region", "source", "provider", "helper", "process", "stdin", "type", "mode", "method", "version", "port"}
    | {"ttl", "seconds", "days", "timeout", "length", "size", "verification", "policy"}
)
"""A name that ends in one of these words says where a secret is or how it is used, as in TOKEN_FILE."""


def is_secret_name(name: str) -> bool:
    """Return whether a value of this name is a secret."""
    words = [word.lower() for word in _WORD.findall(name)]
    if not words or words[-1] in _ABOUT_A_SECRET or words[0] in {"max", "min"}:
        return False
    joined = "".join(words)
    if _PASSWORD.search(joined):
        return True
    if words[-1] == "hash":  # Only a password can be guessed from its hash. kubeadm's is that of a public key.
        return False
    # On its own, "key" is a field of taints and tags.
    is_secret_key = len(words) > 1 and "key" in words and _KINDS_OF_PUBLIC_KEY.isdisjoint(words)
    is_private_key = len(words) > 1 and words[-1] == "private"
    has_secret_word = any(_SECRET_WORD.fullmatch(word) for word in words)
    return is_secret_key or is_private_key or has_secret_word or _SECRET_ANYWHERE.search(joined) is not None
