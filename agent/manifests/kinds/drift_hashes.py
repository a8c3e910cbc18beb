"""Hashes a NodePool's template and an EC2NodeClass's spec, to detect drift.

A NodeClaim records both hashes at its launch. If one differs later, the node has drifted and is replaced. So an edit
that means nothing must not change a hash: lists count as sets, and a default that is written out counts as absent.

For the same reason, a change to this module that alters a hash would replace users' nodes after an upgrade.
``HASH_VERSION`` names the algorithm, and hashes of different versions cannot be compared. With ``former=True``, the
functions compute the previous version (``names.FORMER_HASH_VERSION``), which older nodes still carry. tests/released
compares that version with the hashes that a release has stored.

A new field of the models is hashed automatically. It changes no existing hash if its default is None or empty.
"""

import hashlib
from typing import Final

import msgspec

from agent.manifests.kinds.ec2nodeclass import EC2NodeClassManifest
from agent.manifests.kinds.nodepool import NodePoolManifest
from agent.model.durations import parse_duration_or_never

HASH_VERSION: Final = "joinery-v2"
_BOOLEAN_DEFAULTS: Final = {
    "deleteOnTermination": True,
    "detailedMonitoring": False,
    "enabled": False,
    "rootVolume": False,
}
"""Fields, at any depth, in which this value means the same as leaving them unset. Elsewhere, false and 0 are hashed."""
_FREE_FORM_MAPS: Final = frozenset({"annotations", "labels", "tags"})
"""Maps whose keys the user chooses. They are hashed as they are, because a label with an empty value is not absent."""
_UNHASHED_CLASS_FIELDS: Final = frozenset(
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
    """Return the hash of a NodePool's ``spec.template``."""
    # Dump from the whole manifest: pydantic would have to build another serializer to dump the template alone.
    template = pool.model_dump(mode="json", by_alias=True, include={"spec": {"template"}})["spec"]["template"]
    template_spec = template["spec"]
    template_spec.pop("requirements", None)  # they are compared with each node's labels instead
    for field in ("expireAfter", "terminationGracePeriod"):
        template_spec[field] = parse_duration_or_never(template_spec[field])  # so that 60m equals 1h
    return _hash(template, former=former)


def class_hash(node_class: EC2NodeClassManifest, userdata_mode: str = "", *, former: bool = False) -> str:
    """Return the hash of an EC2NodeClass's spec and ``userdata_mode``, which is its annotation joinery.sh/userdata."""
    spec = node_class.spec
    all_fields = node_class.model_dump(mode="json", by_alias=True, include={"spec"})["spec"]
    fields = {name: value for name, value in all_fields.items() if name not in _UNHASHED_CLASS_FIELDS}

    # ``_canonical`` drops "", so true is hashed like unset. False needs a word, because the former version drops False.
    fields["sourceDestCheck"] = "off" if spec.source_dest_check is False else ""
    # The effective family, so that it does not matter whether amiFamily or an alias names it.
    fields["family"] = spec.family
    # As text, because in the kubelet's configuration false, 0 and the order of a list mean something.
    fields["kubelet"] = _to_json(spec.kubelet).decode() if spec.kubelet else ""
    fields["userDataMode"] = userdata_mode
    return _hash(fields, former=former)


def _hash(value: object, *, former: bool) -> str:
    """Return a 64-bit hash of the value's canonical form, as a decimal number."""
    digest = hashlib.sha256(_to_json(_canonical(value, former=former))).digest()
    return str(int.from_bytes(digest[:8], "big"))


def _to_json(value: object) -> bytes:
    return msgspec.json.encode(value, order="deterministic")


def _canonical(value: object, *, former: bool) -> object:
    """Return the value in the form that is hashed.

    Lists are sorted and lose their duplicates. Maps lose the fields that are unset, empty or at their default.
    The former version takes every false and 0 for a default, and also drops labels and tags with empty values.
    """
    if isinstance(value, list | tuple):
        distinct_items = {_to_json(_canonical(item, former=former)).decode() for item in value}
        return sorted(distinct_items)
    if not isinstance(value, dict):
        return value

    fields: dict[str, object] = {}
    for key, child in value.items():
        if former:
            canonical = _canonical(child, former=True)
            is_default = canonical == 0  # also true of False
        else:
            canonical = child if key in _FREE_FORM_MAPS else _canonical(child, former=False)
            is_default = canonical is _BOOLEAN_DEFAULTS.get(key)
        is_empty = canonical in (None, "", [], {})
        if not is_empty and not is_default:
            fields[key] = canonical
    return fields
