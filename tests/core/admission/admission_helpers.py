"""Helpers that test_admission.py shares with other tests."""

from datetime import UTC, datetime, timedelta

import msgspec

from agent.core.admission.client_certificates import CLIENT_SIGNER
from agent.model import names
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import ClusterIdentity
from agent.model.kubernetes import CertificateRequest, Meta
from agent.model.names import BOOTSTRAP_GROUP, InstanceId, InstanceTypeName, Zone

NOW = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)
ID = "i-0123456789abcdef0"
CLUSTER = ClusterIdentity(name="demo", uid="uid-of-kube-system")
OURS = {
    names.TAG_CLUSTER: "demo",
    names.TAG_CLUSTER_UID: "uid-of-kube-system",
    names.TAG_MANAGED: "true",
    names.TAG_CLAIM: "scan-abc12",
}
BASE = {names.TAG_CLUSTER: "demo", names.TAG_ROLE: "base"}


def request(**changes: object) -> CertificateRequest:
    made = CertificateRequest(
        meta=Meta(name="csr-abcde", uid="uid-1", created_at=NOW - timedelta(seconds=5)),
        signer=CLIENT_SIGNER,
        username="system:bootstrap:abcdef",
        groups=("system:bootstrappers", BOOTSTRAP_GROUP, "system:authenticated"),
        usages=("digital signature", "client auth"),
        common_name=f"system:node:{ID}",
        organizations=("system:nodes",),
        public_key="own",
    )
    return msgspec.structs.replace(made, **changes)


def machine(**changes: object) -> Instance:
    made = Instance(
        id=InstanceId(ID),
        instance_type=InstanceTypeName("t3.medium"),
        zone=Zone("ap-northeast-2a"),
        state="running",
        launched_at=NOW - timedelta(minutes=2),
        private_dns="ip-10-0-1-23.ap-northeast-2.compute.internal",
        tags=OURS,
    )
    return msgspec.structs.replace(made, **changes)
