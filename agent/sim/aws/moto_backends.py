"""Direct access to moto's objects, for use inside the process that serves them."""

from typing import Any


def ec2_of(region: str) -> Any:  # noqa: ANN401 - moto's objects have no usable types
    """Return moto's EC2 backend for a region."""
    from moto.core.models import DEFAULT_ACCOUNT_ID  # noqa: PLC0415 - moto is imported after its environment is set
    from moto.ec2.models import ec2_backends  # noqa: PLC0415 - likewise

    return ec2_backends[DEFAULT_ACCOUNT_ID][region]


def sqs_of(region: str) -> Any:  # noqa: ANN401 - as above
    """Return moto's SQS backend for a region."""
    from moto.core.models import DEFAULT_ACCOUNT_ID  # noqa: PLC0415 - as above
    from moto.sqs.models import sqs_backends  # noqa: PLC0415 - as above

    return sqs_backends[DEFAULT_ACCOUNT_ID][region]


def elb_of(region: str) -> Any:  # noqa: ANN401 - as above
    """Return moto's backend of Elastic Load Balancing for a region."""
    from moto.core.models import DEFAULT_ACCOUNT_ID  # noqa: PLC0415 - as above
    from moto.elbv2.models import elbv2_backends  # noqa: PLC0415 - as above

    return elbv2_backends[DEFAULT_ACCOUNT_ID][region]


def iam() -> Any:  # noqa: ANN401 - as above
    """Return moto's IAM backend."""
    from moto.core.models import DEFAULT_ACCOUNT_ID  # noqa: PLC0415 - as above
    from moto.iam.models import iam_backends  # noqa: PLC0415 - as above

    return iam_backends[DEFAULT_ACCOUNT_ID]["aws"]


def is_assumed_role(access_key: str) -> bool:
    """Return whether moto's STS has issued this key for a role."""
    from moto.core.models import DEFAULT_ACCOUNT_ID  # noqa: PLC0415 - as above
    from moto.sts.models import sts_backends  # noqa: PLC0415 - as above

    return sts_backends[DEFAULT_ACCOUNT_ID]["aws"].get_assumed_role_from_access_key(access_key) is not None


def instances_of(region: str) -> list[Any]:
    """Return all of moto's instances in a region, terminated ones included."""
    return [i for r in ec2_of(region).reservations.values() for i in r.instances]


def zones_of_types(region: str) -> dict[str, set[str]]:
    """Return the zones that offer each instance type, according to moto's copy of EC2's offerings."""
    from moto.ec2.models.instance_types import INSTANCE_TYPE_OFFERINGS  # noqa: PLC0415 - as above

    found: dict[str, set[str]] = {}
    for offering in INSTANCE_TYPE_OFFERINGS["availability-zone"].get(region, ()):
        found.setdefault(offering["InstanceType"], set()).add(offering["Location"])
    return found


def architectures_of_types() -> dict[str, set[str]]:
    """Return the architectures that each instance type supports, by EC2's names for them."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - as above

    return {name: set(t["ProcessorInfo"]["SupportedArchitectures"]) for name, t in INSTANCE_TYPES.items()}


def placement_strategies(name: str) -> set[str]:
    """Return the placement group strategies that an instance type supports."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - as above

    return set(INSTANCE_TYPES[name]["PlacementGroupInfo"]["SupportedStrategies"])


def network_cards(name: str) -> list[dict[str, Any]]:
    """Return EC2's descriptions of an instance type's network cards."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - as above

    return list(INSTANCE_TYPES[name]["NetworkInfo"]["NetworkCards"])


def has_enclaves(name: str) -> bool:
    """Return whether an instance type supports Nitro Enclaves."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - as above

    return bool(INSTANCE_TYPES[name].get("NitroEnclavesSupport") == "supported")


def vcpus(name: str) -> int:
    """Return the number of vCPUs of an instance type."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - as above

    return int(INSTANCE_TYPES[name]["VCpuInfo"]["DefaultVCpus"])


def free_tier(name: str) -> bool:
    """Return whether AWS's Free plan includes an instance type."""
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - as above

    return bool(INSTANCE_TYPES[name].get("FreeTierEligible"))
