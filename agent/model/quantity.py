"""Parses Kubernetes quantities such as ``500m`` or ``4Gi`` into integers, and formats integers as quantities.

Joinery must count exactly as kube-scheduler does, so this follows ``k8s.io/apimachinery/pkg/api/resource``, and uses no
floats. A quantity is a decimal number with either a binary suffix (Ki … Ei), a decimal suffix (n u m k M G T P E) or a
decimal exponent. Amounts finer than the unit are rounded away from zero, as ``Quantity.Value`` and ``MilliValue`` do,
and results are capped to the range of an int64.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from agent.model.resources import CPU, EPHEMERAL_STORAGE, INSTANCE_STORE, MEMORY, Resources

_GRAMMAR: Final = re.compile(
    r"(?P<sign>[+-]?)"
    r"(?:(?P<whole>[0-9]+)(?:\.(?P<fraction>[0-9]*))?|\.(?P<bare>[0-9]+))"  # ``bare`` is the 5 of ".5"
    r"(?P<suffix>[KMGTPE]i|[numkMGTPE]?)"  # the E of "1E" is a suffix
    r"(?:(?<![A-Za-z])[eE](?P<exponent>[+-]?[0-9]+))?"  # that of "1E3" begins an exponent, which cannot follow a suffix
)
_BINARY_SUFFIXES: Final = {"Ki": 10, "Mi": 20, "Gi": 30, "Ti": 40, "Pi": 50, "Ei": 60}
"""The power of 2 for each binary suffix."""
_DECIMAL_SUFFIXES: Final = {"n": -9, "u": -6, "m": -3, "": 0, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18}
"""The power of 10 for each decimal suffix."""
_MAX_INT64: Final = 2**63 - 1
_MAX_LENGTH: Final = 128
"""Longer texts are rejected. No meaningful quantity is that long, and parsing time grows quadratically."""
_MAX_EXPONENT: Final = 2 * _MAX_LENGTH
"""With a larger power of 10, any number is out of range or below the unit, so the power can be clamped to this."""
_BYTE_RESOURCES: Final = (MEMORY, EPHEMERAL_STORAGE, INSTANCE_STORE)
"""The resources that are measured in bytes, besides huge pages."""
_MEBIBYTE: Final = 1 << 20


class QuantityError(ValueError):
    """The text is not a valid Kubernetes quantity."""


@lru_cache(maxsize=16384)
def parse_cpu_milli(text: str) -> int:
    """Parse a CPU quantity into thousandths of a core.

    Raises:
        QuantityError: The text is not a quantity.
    """
    return _parse_scaled(text, 1000)


@lru_cache(maxsize=16384)
def parse_amount(text: str) -> int:
    """Parse a quantity of bytes or any other unit, rounded up to a whole number.

    Raises:
        QuantityError: The text is not a quantity.
    """
    return _parse_scaled(text, 1)


def parse_resources(amounts: Mapping[str, str | int | float]) -> Resources:
    """Parse a Kubernetes resource list. Amounts may be strings, or numbers as YAML produces them.

    Raises:
        QuantityError: An amount is not a quantity; the message names the resource.
    """
    parsed: dict[str, int] = {}
    for name, amount in amounts.items():
        if isinstance(amount, bool):  # YAML's true and false, which Python counts as ints
            raise QuantityError(f"{name}: {str(amount).lower()} is not a quantity")
        try:
            parsed[name] = parse_cpu_milli(str(amount)) if name == CPU else parse_amount(str(amount))
        except QuantityError as error:
            raise QuantityError(f"{name}: {error}") from error
    return Resources.of(parsed)


def format_cpu(milli: int) -> str:
    """Format millicores: whole cores as a plain number (``2``), anything else in thousandths (``1500m``)."""
    return f"{milli}m" if milli % 1000 else str(milli // 1000)


def format_amount(name: str, amount: int) -> str:
    """Format an amount of the named resource as a quantity. Bytes get the largest binary suffix that is exact."""
    if name == CPU:
        return format_cpu(amount)
    if amount == 0 or not _is_bytes(name):
        return str(amount)
    for suffix, bits in reversed(_BINARY_SUFFIXES.items()):
        if amount % (1 << bits) == 0:
            return f"{amount >> bits}{suffix}"
    return str(amount)


def format_rounded(name: str, amount: int) -> str:
    """Format an amount like ``format_amount``, but with bytes above one MiB rounded down to whole MiB."""
    if _is_bytes(name) and amount > _MEBIBYTE:
        amount -= amount % _MEBIBYTE
    return format_amount(name, amount)


def format_resources(resources: Resources) -> dict[str, str]:
    """Format a resource list as Kubernetes prints it, without the resources whose amount is zero."""
    return {name: format_amount(name, amount) for name, amount in resources.items()}


def _is_bytes(name: str) -> bool:
    return name in _BYTE_RESOURCES or name.startswith("hugepages-")


def _parse_scaled(text: str, per_unit: int) -> int:
    """Parse a quantity and multiply it by ``per_unit``, rounding away from zero and capping it to an int64.

    Raises ``QuantityError`` if the text is not a quantity.
    """
    match = _GRAMMAR.fullmatch(text) if len(text) <= _MAX_LENGTH else None
    if match is None:
        raise QuantityError(f"{text[:_MAX_LENGTH]!r} is not a quantity: expected a number such as 2, 500m, 1.5 or 4Gi")

    # Drop the decimal point, and make up for it in the power of 10: 1.25k is 125 * 10^(3 - 2).
    fraction = match["fraction"] or match["bare"] or ""
    mantissa = int((match["whole"] or "") + fraction) * per_unit
    suffix = match["suffix"]
    power = _DECIMAL_SUFFIXES.get(suffix, 0) + int(match["exponent"] or 0) - len(fraction)
    power = max(-_MAX_EXPONENT, min(power, _MAX_EXPONENT))

    multiplier: int = 10 ** max(power, 0)
    divisor: int = 10 ** max(-power, 0)
    numerator = (mantissa << _BINARY_SUFFIXES.get(suffix, 0)) * multiplier
    rounded_up = -(-numerator // divisor)
    magnitude = min(rounded_up, _MAX_INT64)
    return -magnitude if match["sign"] == "-" else magnitude
