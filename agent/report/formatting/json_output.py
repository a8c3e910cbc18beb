"""What all JSON output shares: the API version, the formatting, and prices in dollars."""

from typing import Final

import msgspec

API_VERSION: Final = "joinery.sh/v1alpha1"
"""The value of ``apiVersion`` in JSON output."""
_NANO_USD_PER_USD: Final = 1_000_000_000
"""Joinery computes prices in whole nano-dollars, and converts them to dollars only for output."""

Json = dict[str, object]


def encode_indented_json(document: object) -> bytes:
    """Encode a document as indented JSON. The same values always give the same bytes."""
    return msgspec.json.format(msgspec.json.encode(document), indent=2)


def nano_usd_to_dollars(nano_usd: float) -> float:
    """Convert nano-dollars to dollars. A whole number of nano-dollars then prints with at most nine decimals."""
    return nano_usd / _NANO_USD_PER_USD
