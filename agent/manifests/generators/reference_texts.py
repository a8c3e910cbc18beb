"""The hand-written parts of the custom resources' reference pages, which ``reference_pages`` puts around the tables."""

from typing import Final

INTRODUCTIONS: Final = {
    "NodePool": """\
This one launches On-Demand instances, up to 100 vCPUs in total:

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

**Editing most fields replaces existing nodes.** Preview an edit with `joinery plan --with FILE`. Fields marked
"Joinery only" do not exist in Karpenter.""",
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
Usually, the job queue [Kueue](../nodes/gpu.md#start-all-pods-together-with-kueue) creates it. For example, for a
training job with eight pods:

1. Kueue creates a request for eight pods.
2. Joinery launches the missing nodes, and keeps them cordoned so that other pods cannot take them.
3. When all nodes are ready, Joinery sets the condition `Provisioned`, and reserves them for ten minutes.
4. Kueue starts the job, and Joinery uncordons the nodes for its pods.

You cannot edit a request's `spec`. Create a new request instead.""",
}
"""By kind: the Markdown that follows the kind's one-sentence description."""

SUBSECTIONS: Final = {
    "NodePool": {
        "template": "### Node template",
        "disruption": "### Node removal",
        "limits": "### Size and priority",
    },
    "ProvisioningRequest": {
        "provisioningClassName": """\
### Class and parameters

| Class | What Joinery does |
|---|---|
| `best-effort-atomic-scale-up.autoscaling.x-k8s.io` | Launches all missing nodes, or none. |
| `check-capacity.autoscaling.x-k8s.io` | Launches nothing, and waits until the pods fit on existing nodes. |

| Parameter | Effect |
|---|---|
| `ValidUntilSeconds: "3600"` | The request fails unless it is provisioned within 3,600 seconds of its creation. |
| `noRetry: "true"` | A `check-capacity` request fails immediately instead of waiting. |
| `processorInstance: NAME` | Joinery leaves the request to another autoscaler. |

Set them in these fields:""",
    },
    "EC2NodeClass": {
        "amiFamily": "### Image",
        "subnetSelectorTerms": "### Subnets and security groups",
        "capacityReservationSelectorTerms": "### Capacity reservations and placement groups",
        "role": "### IAM role, userData and tags",
        "kubelet": """\
### Kubelet

New nodes reserve 512Mi of memory for the system by default. Kubelet flags and drop-in files on the node
[override](../nodes/images.md#kubelet-configuration) `spec.kubelet`.

`maxPods`, and the values in `kubeReserved` and `systemReserved`, can be CEL expressions. For example,
`maxPods: "min(110, vcpus * 15)"` allows 30 pods on two vCPUs. The variables are `instance_type`, `vcpus`, `memory_mib`,
`default_enis`, `ips_per_eni` and `max_pods`. A result counts as millicores for `cpu`, MiB for `memory` and GiB for
`ephemeral-storage`. If an expression fails for an instance type, Joinery does not launch that type.
A launch offers EC2 only types whose results are equal.""",
        "blockDeviceMappings": "### Disks",
        "networkInterfaces": "### Networking and other instance options",
    },
}
"""By kind and field of the spec: the Markdown that starts a new table at that field."""

_CONDITION_HEADER: Final = "| Condition | True when |\n|---|---|\n"
CONDITIONS: Final = {
    "NodePool": f"""{_CONDITION_HEADER}\
| `ValidationSucceeded` | The manifest is valid. |
| `NodeClassReady` | The EC2NodeClass is ready. |
| `Ready` | Both conditions above are true. |
| `NodeRegistrationHealthy` | New nodes join. It becomes false if two of the last four did not. |""",
    "EC2NodeClass": """\
The condition `Ready` is true when Joinery can launch instances. Otherwise, read the message of the condition that is
false: `ValidationSucceeded`, `AMIsReady`, `SubnetsReady`, `SecurityGroupsReady`, `InstanceProfileReady`,
`CapacityReservationsReady` or `PlacementGroupReady`. `Baked` says whether new nodes use a baked image, and
`ClusterUsesECR` whether Joinery has seen a pod with an ECR image.""",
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
