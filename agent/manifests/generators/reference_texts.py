"""The hand-written parts of the custom resources' reference pages, which ``reference_pages`` puts around the tables."""

from typing import Final

INTRODUCTIONS: Final = {
    "NodePool": """\
For a walkthrough, see [Configure NodePools](../nodes/concepts.md). This NodePool launches On-Demand instances, up to a
total of 100 vCPUs:

```yaml
apiVersion: karpenter.sh/v1
kind: NodePool
metadata: {name: general}
spec:
  template:
    spec:
      nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: default}
      requirements:
      - {key: karpenter.sh/capacity-type, operator: In, values: [on-demand]}
  limits: {cpu: 100}
```

To *disrupt* a node is to drain and remove it. Joinery does so to save money (*consolidation*), or because the node no
longer matches the template (*drift*).""",
    "EC2NodeClass": """\
A [NodePool](nodepool.md) selects it by name. This example launches Ubuntu instances in tagged subnets:

```yaml
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata: {name: default}
spec:
  amiFamily: Ubuntu
  role: my-node-role
  subnetSelectorTerms:
  - tags: {karpenter.sh/discovery: my-cluster}
  securityGroupSelectorTerms:
  - tags: {karpenter.sh/discovery: my-cluster}
```

Fields marked "Joinery's extension" do not exist in Karpenter.""",
    "NodeClaim": """\
Joinery creates it from a [NodePool's](nodepool.md) template. Read its status to follow a launch, or delete it to remove
the node.""",
    "NodeOverlay": """\
This one applies an 8% [discount](../nodes/prices.md#discounts-and-fees) to On-Demand instances:

```yaml
apiVersion: karpenter.sh/v1alpha1
kind: NodeOverlay
metadata: {name: discount}
spec:
  requirements:
  - {key: karpenter.sh/capacity-type, operator: In, values: [on-demand]}
  priceAdjustment: "-8%"
```""",
    "CapacityBuffer": """\
You pay for that [spare capacity](../nodes/waits.md#headroom). This example reserves enough for a Deployment to grow by
20%:

```yaml
apiVersion: autoscaling.x-k8s.io/v1beta1
kind: CapacityBuffer
metadata: {name: spare, namespace: shop}
spec:
  scalableRef: {apiGroup: apps, kind: Deployment, name: web}
  percentage: 20
```""",
    "ProvisioningRequest": """\
Usually, [Kueue](../nodes/gpu.md#start-all-pods-together-with-kueue) creates it, and starts the job once Joinery sets
the condition `Provisioned`.""",
}
"""By kind: the Markdown that follows the kind's one-sentence description."""

SUBSECTIONS: Final = {
    "NodePool": {
        "template": "### Node template",
        "disruption": "### Node removal",
        "limits": "### Size and priority",
    },
    "EC2NodeClass": {
        "amiFamily": "### Image",
        "subnetSelectorTerms": "### Subnets and security groups",
        "capacityReservationSelectorTerms": "### Capacity reservations and placement groups",
        "role": "### IAM role, userData and tags",
        "kubelet": """\
### Kubelet

To vary `maxPods`, `kubeReserved` or `systemReserved` by instance type, write a
[CEL expression](../nodes/concepts.md#control-node-size), such as `min(110, vcpus * 15)`. The variables are
`instance_type`, `vcpus`, `memory_mib`, `default_enis`, `ips_per_eni` and `max_pods`. Results are in millicores for cpu,
MiB for memory and GiB for ephemeral-storage. Joinery skips types without a result, and one launch chooses only among
types with equal results.

New nodes [reserve 512Mi of memory](../nodes/your-cluster.md#reserve-memory-for-the-system) by default. A node's own
flags and drop-in files [take precedence](../nodes/images.md#kubelet-configuration).""",
        "blockDeviceMappings": "### Disks",
        "networkInterfaces": "### Networking and other instance options",
    },
}
"""By kind and field of the spec: the Markdown that starts a new table at that field."""
