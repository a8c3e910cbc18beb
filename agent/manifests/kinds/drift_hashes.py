"""Hashes of a pool's template and of a class, used to detect drift.

Lists count as sets and defaults as absent, so that reordering or writing out a default does not make nodes drift.
``HASH_VERSION`` names the algorithm: hashes of different versions cannot be compared.
"""

import hashlib
from typing import Final

import msgspec

from agent.manifests.kinds.ec2nodeclass import EC2NodeClassManifest
from agent.manifests.kinds.nodepool import NodePoolManifest
from agent.model.durations import parse_duration_or_never

HASH_VERSION: Final = "joinery-v2"
_DEFAULTS: Final = {"deleteOnTermination": True, "detailedMonitoring": False, "enabled": False, "rootVolume": False}
"""The fields in which this value does the same as none. In all others, false and 0 mean something."""
_OWN_KEYS: Final = frozenset({"annotations", "labels", "tags"})
"""The maps in which an empty value counts."""
_CLASS_EXCLUDED: Final = frozenset(
    {
        "amiDriftAction",
        "amiFamily",
        "amiSelectorTerms",
        "amiRefresh",
        "bake",
        "subnetSelectorTerms",
        "securityGroupSelectorTerms",
        "capacityReservationSelectorTerms",
        "ipPrefixCount",
    }
)
"""Fields that are not hashed: they are compared with the instance instead, or may change without replacing it."""


def pool_hash(pool: NodePoolManifest, *, former: bool = False) -> str:
    """Return the hash of a pool's ``spec.template``, which is used to detect drift.

    The requirements are not hashed: they are compared with each node's labels instead. With ``former``, it is the
    hash of ``names.FORMER_HASH_VERSION``.
    """
    # Dump from the whole manifest: pydantic would have to build another serializer to dump the template alone.
    template = pool.model_dump(mode="json", by_alias=True, include={"spec": {"template"}})["spec"]["template"]
    inner = template["spec"]
    inner.pop("requirements", None)
    for field in ("expireAfter", "terminationGracePeriod"):
        inner[field] = parse_duration_or_never(inner[field])
    return _hash(template, former=former)


def class_hash(node_class: EC2NodeClassManifest, userdata_mode: str = "", *, former: bool = False) -> str:
    """Return the hash of a node class's spec and image family, which is used to detect drift.

    Selector terms and the other fields in ``_CLASS_EXCLUDED`` are not hashed. ``userdata_mode``, the value of the
    annotation joinery.sh/userdata, is hashed. With ``former``, it is the hash of ``names.FORMER_HASH_VERSION``.
    """
    spec = node_class.spec
    fields = node_class.model_dump(mode="json", by_alias=True, include={"spec"})["spec"]
    kept: dict[str, object] = {k: v for k, v in fields.items() if k not in _CLASS_EXCLUDED}
    kept["sourceDestCheck"] = "off" if spec.source_dest_check is False else ""  # true is the default
    # As text, because in the kubelet's configuration false, 0 and the order of a list mean something.
    kubelet = msgspec.json.encode(spec.kubelet, order="deterministic").decode() if spec.kubelet else ""
    return _hash(kept | {"family": spec.family, "kubelet": kubelet, "userDataMode": userdata_mode}, former=former)


def _hash(value: object, *, former: bool) -> str:
    text = msgspec.json.encode(_canonical(value, former=former), order="deterministic")
    return str(int.from_bytes(hashlib.sha256(text).digest()[:8], "big"))


def _canonical(value: object, *, former: bool) -> object:
    """Return the value in the form that is hashed.

    Maps lose what is unset, and with ``former`` every zero value. Lists are sorted and lose their duplicates.
    """
    if isinstance(value, list | tuple):
        encoded = (msgspec.json.encode(_canonical(item, former=former), order="deterministic") for item in value)
        return sorted({item.decode() for item in encoded})
    if not isinstance(value, dict):
        return value
    kept = dict[str, object]()
    for key, inner in value.items():
        canonical = inner if key in _OWN_KEYS and not former else _canonical(inner, former=former)
        is_default = canonical == 0 if former else canonical is _DEFAULTS.get(key)
        if canonical not in (None, "", [], {}) and not is_default:
            kept[key] = canonical
    return kept
