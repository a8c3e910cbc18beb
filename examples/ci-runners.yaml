# A NodePool for CI runners and other pods that run to completion. It uses the EC2NodeClass of general.yaml.
#
# The trade-off: a node runs until its slowest pod finishes, so it is cheaper to use small nodes and remove them after
# a minute. But more pods wait for a node to boot, and each new node pulls its images again. Runners need these fields:
#
#   tolerations: [{key: workload, value: ci, effect: NoSchedule}]
#   nodeSelector: {workload: ci}
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: ci-runners
spec:
  template:
    metadata:
      labels:
        workload: ci
    spec:
      nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: general}
      taints:
      - {key: workload, value: ci, effect: NoSchedule}
      requirements:
      - {key: kubernetes.io/arch, operator: In, values: [amd64]}
      - {key: karpenter.sh/capacity-type, operator: In, values: [on-demand]}
      - {key: karpenter.k8s.aws/instance-category, operator: In, values: [c, m, r]}
      - {key: karpenter.k8s.aws/instance-generation, operator: Gte, values: ["3"]}
      - {key: karpenter.k8s.aws/instance-cpu, operator: Lte, values: ["8"]} # raise it if one runner needs more
  limits:
    cpu: 200
  disruption:
    consolidationPolicy: WhenEmptyOrUnderutilized
    consolidateAfter: 1m
    budgets:
    - {nodes: 100%, reasons: [Empty]}
    - {nodes: 10%, reasons: [Underutilized, Drifted, Unhealthy]}
