# For a cluster on a small budget: one zone, Graviton, and spot instances when available.
# The alias selects the standard Amazon Linux 2023 image for the NodePool's architecture, not an EKS-optimized one.
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
  name: al2023
spec:
  amiFamily: AL2023
  amiSelectorTerms:
  - alias: al2023@latest
  subnetSelectorTerms:
  - tags: {karpenter.sh/discovery: my-cluster}
  securityGroupSelectorTerms:
  - tags: {karpenter.sh/discovery: my-cluster}
  role: JoineryNodeRole-my-cluster
  kubelet:
    systemReserved: {memory: 512Mi}
---
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: spot
spec:
  template:
    spec:
      nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: al2023}
      expireAfter: 720h
      terminationGracePeriod: 10m
      requirements:
      - {key: karpenter.k8s.aws/instance-family, operator: In, values: [t4g]}
      - {key: karpenter.k8s.aws/instance-cpu, operator: In, values: ["2", "4"]}
      - {key: karpenter.k8s.aws/instance-memory, operator: In, values: ["4096", "8192", "16384"]}
      - {key: karpenter.sh/capacity-type, operator: In, values: [spot, on-demand]}
      - {key: topology.kubernetes.io/zone, operator: In, values: [ap-northeast-2a]}
      - {key: kubernetes.io/arch, operator: In, values: [arm64]}
  disruption:
    consolidationPolicy: WhenEmptyOrUnderutilized
    consolidateAfter: 10m
  limits:
    cpu: 20
    memory: 80Gi
