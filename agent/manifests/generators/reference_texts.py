"""The hand-written parts of the custom resources' reference pages, which ``reference_pages`` puts around the tables."""

from typing import Final

INTRODUCTIONS: Final = {
    "NodePool": """\
This one launches On-Demand instances, up to 100 vCPUs in total. Its *budgets* let Joinery remove 20% of the nodes at
once, but no underutilized or drifted ones on weekdays from 08:00 to 18:00 UTC:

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
  disruption:
    consolidateAfter: 10m
    budgets:
    - nodes: "20%"
    - nodes: "0"
      reasons: [Underutilized, Drifted]
      schedule: "0 8 * * mon-fri"
      duration: 10h
```

To *disrupt* a node is to drain and remove it. Joinery does so to save money (*consolidation*), because the node is too
old (*expiration*), or because it no longer matches `spec.template` (*drift*). **Editing the template therefore replaces
existing nodes.** If you edit only `requirements`, Joinery keeps the nodes that still meet them.""",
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

Each `…SelectorTerms` field is a list of *terms*. It selects the AWS resources that match all fields of at least one
term. Use `id` alone in its term. In a term's `tags`, the value `*` matches any value.

**Editing `spec` replaces existing nodes,** with these exceptions:

* `amiRefresh`, `amiDriftAction`, `bake` and `ipPrefixCount` replace none.
* `…SelectorTerms` replace only nodes that no longer match the selection.

Preview an edit with `joinery plan --with FILE`. Fields marked "Joinery only" do not exist in Karpenter.""",
    "NodeClaim": """\
Joinery creates it from a [NodePool's](nodepool.md) template, and its `spec` cannot be edited. Run
`kubectl get nodeclaims` to follow launches. **Deleting a NodeClaim drains its node and terminates the instance.**""",
    "NodeOverlay": """\
Joinery uses the new values to choose instances and report costs. This one applies an 8%
[discount](../nodes/prices.md#discounts-and-fees) to On-Demand instances:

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
Joinery counts free capacity on existing nodes first, and launches nodes for the rest. You pay for those nodes while
they are idle. If the Deployment `web` has ten replicas, this example keeps capacity for two more:

```yaml
apiVersion: autoscaling.x-k8s.io/v1beta1
kind: CapacityBuffer
metadata: {name: spare, namespace: shop}
spec:
  scalableRef: {apiGroup: apps, kind: Deployment, name: web}
  percentage: 20
```""",
    "ProvisioningRequest": """\
Usually, the job queue [Kueue](../nodes/kueue.md) creates it. This one requests nodes for eight pods:

```yaml
apiVersion: v1
kind: PodTemplate
metadata: {name: trainer}
template:
  spec:
    containers:
    - {name: trainer, image: registry.example.com/trainer:1, resources: {requests: {cpu: 2}}}
---
apiVersion: autoscaling.x-k8s.io/v1
kind: ProvisioningRequest
metadata: {name: train}
spec:
  provisioningClassName: best-effort-atomic-scale-up.autoscaling.x-k8s.io
  parameters: {ValidUntilSeconds: "3600"}
  podSets:
  - {podTemplateRef: {name: trainer}, count: 8}
```

After you apply this example:

1. Joinery launches the missing nodes, and keeps them cordoned so that other pods cannot take them.
2. When all nodes are ready, Joinery sets the condition `Provisioned`, and reserves them for ten minutes.
3. You or Kueue create the pods, annotated `autoscaling.x-k8s.io/consume-provisioning-request: train`.
4. Joinery sees those pods, and uncordons the nodes.

If the pods do not appear in time, Joinery uncordons the nodes, and may remove them like any empty node.

You cannot edit a request's `spec`.""",
}
"""By kind: the Markdown that follows the kind's one-sentence description."""

SUBSECTIONS: Final = {
    "NodePool": {
        "template": """\
### Node template

See also [Labels](labels.md) and [EC2NodeClass](ec2nodeclass.md).""",
        "template.spec.expireAfter": """\
### Expiration and drain deadline

`expireAfter` limits a node's age. `terminationGracePeriod` limits how long pods can block its removal. After that
period, **Joinery deletes pods despite PodDisruptionBudgets and `karpenter.sh/do-not-disrupt`,** unless the node has
[local data](../workloads/data.md).

Editing either field makes existing nodes drift. Until a node is replaced, its old values apply.""",
        "disruption": "### Node removal",
        "limits": """\
Budgets do not limit every removal:

* Expiration ignores budgets, except one with `nodes: "0"`, a `schedule` and the reason `Drifted`.
* Replacing broken nodes is limited only by budgets that list `Unhealthy`. Joinery also stops replacing them while more
  than 20% of the NodePool's nodes, rounded up, are unhealthy.

The more pods a consolidation evicts, the more it must save. Suppose that a NodePool has 100 pods and costs $10 per
hour. With `WhenEmptyOrUnderutilized`, Joinery evicts 10 pods only to save about $0.15 per hour or more. With
`Balanced`, it must save $0.50.

### Size and priority""",
    },
    "EC2NodeClass": {
        "amiFamily": "### Image",
        "subnetSelectorTerms": """\
Baking requires the [setting](settings.md) `bakeImages: true`, which the installer writes. Flatcar, Bottlerocket and
`Custom` are never baked. For other families, `bake` defaults to `true` if all of these hold:

* You use the default AMI or an `alias`.
* Your `userData` does not call `kubeadm join`.
* A NodePool that uses this EC2NodeClass allows an instance type that costs at most $1 per hour.

### Subnets and security groups""",
        "capacityReservationSelectorTerms": "### Capacity reservations and placement groups",
        "role": "### IAM role, userData and tags",
        "kubelet": """\
### Kubelet

`spec.kubelet` accepts any KubeletConfiguration field. This example allows 15 pods per vCPU, up to 110:

```yaml
# In the EC2NodeClass
spec:
  kubelet:
    maxPods: "min(110, vcpus * 15)"
```

`maxPods`, and the values in `kubeReserved` and `systemReserved`, can be such CEL expressions. A result counts as
millicores for `cpu`, MiB for `memory` and GiB for `ephemeral-storage`. If an expression fails for an instance type,
Joinery does not launch that type. The variables are `instance_type`, `vcpus`, `memory_mib`, `default_enis` (the type's
maximum network interfaces), `ips_per_eni` and `max_pods` (the node's pod limit, by default 110).

Kubelet flags and drop-in files on the node [override](../nodes/kubelet.md#which-setting-wins) `spec.kubelet`.""",
        "blockDeviceMappings": "### Disks",
        "networkInterfaces": "### Networking and other instance options",
    },
}
"""By kind and field of the spec: the Markdown that starts a new table at that field."""

SPEC_NOTES: Final = {
    "NodeOverlay": """\
### Add a resource

With `capacity: {example.com/fpga: 2}`, Joinery expects two such devices on each selected node, and launches nodes for
pods that request them. The overlay does not create the resource: your device plugin must advertise it.

An overlay with `capacity` must select all NodePools that share an EC2NodeClass. If NodePools A and B share one and the
overlay selects only A, Joinery ignores the whole overlay. Give A its own EC2NodeClass.

### Overlapping overlays

If two overlays set the same price or resource of an instance type:

* With different weights, the losing overlay's other values still apply.
* With equal weights, the name that comes last alphabetically wins. Joinery ignores the whole other overlay.""",
    "ProvisioningRequest": """\
### Classes

| `spec.provisioningClassName` | What Joinery does |
|---|---|
| `best-effort-atomic-scale-up.autoscaling.x-k8s.io` | Launches all missing nodes. If EC2 supplies only some, Joinery \
terminates them and retries. |
| `check-capacity.autoscaling.x-k8s.io` | Launches nothing, and waits until the pods fit on existing nodes. |
| Any other | Ignores the request. |

### Parameters

| In `spec.parameters` | Effect |
|---|---|
| `ValidUntilSeconds: "3600"` | The request fails unless it is provisioned within 3,600 seconds of its creation. |
| `noRetry: "true"` | A `check-capacity` request fails immediately instead of waiting. |
| `processorInstance: NAME` | Whatever the name, Joinery leaves the request to another autoscaler. |""",
}
"""By kind: the Markdown that follows the tables of the spec."""

_CONDITION_HEADER: Final = "| Condition | True when |\n|---|---|\n"
CONDITIONS: Final = {
    "NodePool": f"""{_CONDITION_HEADER}\
| `ValidationSucceeded` | The manifest is valid. |
| `NodeClassReady` | The EC2NodeClass is ready. |
| `Ready` | Both conditions above are true. |
| `NodeRegistrationHealthy` | New nodes join. It becomes false if two of the last four did not. |""",
    "EC2NodeClass": f"""{_CONDITION_HEADER}\
| `Ready` | Joinery can launch instances. Otherwise, check the next two rows. |
| `ValidationSucceeded` | The manifest is valid. |
| `AMIsReady`, `SubnetsReady`, `SecurityGroupsReady`, `InstanceProfileReady`, `CapacityReservationsReady`, \
`PlacementGroupReady` | Joinery has resolved those AWS resources. |
| `Baked` | New nodes use a baked image. |
| `ClusterUsesECR` | Joinery has seen a pod with an ECR image. |""",
    "NodeClaim": f"""{_CONDITION_HEADER}\
| `Launched` | EC2 has created the instance. |
| `Registered` | The instance has joined as a Node. |
| `Initialized` | The node is ready for pods. |
| `Ready` | The three conditions above are true. |
| `PodStarted` | A pod that waited for this node has started. |
| `Drifted` | The node is outdated, so Joinery will replace it. |
| `Consolidatable` | Its pods have been unchanged for the NodePool's `consolidateAfter`, so Joinery may remove it to \
save money. |
| `DisruptionReason` | Joinery has decided to remove the node. |
| `Drained` | Its pods have been evicted. |
| `VolumesDetached` | Their volumes are detached. |
| `InstanceTerminating` | The instance is being terminated. |""",
    "NodeOverlay": """\
The conditions `Ready` and `ValidationSucceeded` are true while the overlay is in effect. Otherwise, their message names
the error or the conflicting overlay.""",
    "CapacityBuffer": f"""{_CONDITION_HEADER}\
| `ReadyForProvisioning` | Joinery has determined the pods' template and number. |
| `Provisioning` | Nodes have capacity for all those pods. |""",
    "ProvisioningRequest": f"""{_CONDITION_HEADER}\
| `Accepted` | Joinery is handling the request. |
| `Provisioned` | Ready nodes have capacity for all pods. While it is false, its message says why. |
| `BookingExpired` | The reservation has ended, because all pods have nodes or the ten minutes have passed. |
| `Failed` | Joinery has given up because of `ValidUntilSeconds` or `noRetry`. Without those parameters, it keeps \
trying. |""",
}
"""By kind: the Markdown that explains the conditions in its status."""
