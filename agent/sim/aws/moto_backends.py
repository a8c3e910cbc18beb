"""Gives the simulated AWS direct access to the state of moto, the library that it is built on.

The rules that this package adds need to read and change things that no AWS call exposes. Moto keeps its state in
global *backend* objects, one for each service and region. So these functions work only inside the server's process, and
only with the lock of ``server.SimulatedAws`` held, because the backends are not thread-safe.

Moto is imported inside the functions. It reads its environment variables on import, and ``server.application`` has to
set them first.
"""

# ruff: noqa: PLC0415 - see above

from typing import Any

type MotoObject = Any
"""A backend of moto, or one of its resources, such as an instance. They have no usable types."""


def ec2_backend(region: str) -> MotoObject:
    from moto.core.models import DEFAULT_ACCOUNT_ID
    from moto.ec2.models import ec2_backends

    return ec2_backends[DEFAULT_ACCOUNT_ID][region]


def sqs_backend(region: str) -> MotoObject:
    from moto.core.models import DEFAULT_ACCOUNT_ID
    from moto.sqs.models import sqs_backends

    return sqs_backends[DEFAULT_ACCOUNT_ID][region]


def elb_backend(region: str) -> MotoObject:
    from moto.core.models import DEFAULT_ACCOUNT_ID
    from moto.elbv2.models import elbv2_backends

    return elbv2_backends[DEFAULT_ACCOUNT_ID][region]


def iam_backend() -> MotoObject:
    from moto.core.models import DEFAULT_ACCOUNT_ID
    from moto.iam.models import iam_backends

    return iam_backends[DEFAULT_ACCOUNT_ID]["aws"]  # a global service has one backend per partition


def is_assumed_role(access_key: str) -> bool:
    """Return whether moto's STS has issued this key in response to AssumeRole."""
    from moto.core.models import DEFAULT_ACCOUNT_ID
    from moto.sts.models import sts_backends

    return sts_backends[DEFAULT_ACCOUNT_ID]["aws"].get_assumed_role_from_access_key(access_key) is not None


def role_names() -> set[str]:
    return {role.name for role in iam_backend().get_roles()}


def all_instances(region: str) -> list[MotoObject]:
    """Return all instances of a region, including terminated ones."""
    instances = []
    for reservation in ec2_backend(region).reservations.values():
        instances.extend(reservation.instances)
    return instances


def find_instance(region: str, instance_id: str | None) -> MotoObject | None:
    """Return the instance with this ID, in whatever state, or None if there is none."""
    return next((instance for instance in all_instances(region) if instance.id == instance_id), None)


def zones_by_instance_type(region: str) -> dict[str, set[str]]:
    """Return the zones that offer each instance type, according to moto's copy of EC2's offerings."""
    from moto.ec2.models.instance_types import INSTANCE_TYPE_OFFERINGS

    zones: dict[str, set[str]] = {}
    for offering in INSTANCE_TYPE_OFFERINGS["availability-zone"].get(region, ()):
        zones.setdefault(offering["InstanceType"], set()).add(offering["Location"])
    return zones


def _instance_types() -> dict[str, Any]:
    """Return moto's copy of what DescribeInstanceTypes says about each type, by name."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES

    return INSTANCE_TYPES


def architectures_by_instance_type() -> dict[str, set[str]]:
    """Return the architectures that each instance type supports, by EC2's names, such as ``x86_64``."""
    return {
        name: set(description["ProcessorInfo"]["SupportedArchitectures"])
        for name, description in _instance_types().items()
    }


# The functions below raise KeyError for an unknown instance type.


def placement_strategies(instance_type: str) -> set[str]:
    """Return the placement group strategies that the type supports."""
    return set(_instance_types()[instance_type]["PlacementGroupInfo"]["SupportedStrategies"])


def network_cards(instance_type: str) -> list[dict[str, Any]]:
    """Return the type's network cards, as DescribeInstanceTypes describes them."""
    return list(_instance_types()[instance_type]["NetworkInfo"]["NetworkCards"])


def supports_enclaves(instance_type: str) -> bool:
    return bool(_instance_types()[instance_type].get("NitroEnclavesSupport") == "supported")


def vcpu_count(instance_type: str) -> int:
    return int(_instance_types()[instance_type]["VCpuInfo"]["DefaultVCpus"])


def is_free_tier_eligible(instance_type: str) -> bool:
    return bool(_instance_types()[instance_type].get("FreeTierEligible"))
