# A NodePool next to fixed workers: on-demand t3 nodes in two zones, tainted for one workload, and removed when unneeded.
# Without amiSelectorTerms, Joinery looks up the newest official Ubuntu LTS image that it supports, and pins it in the
# EC2NodeClass's status. userData is your own script. Joinery prepares the instance before the script runs, and fetches
# the three variables at boot, so that userData does not contain the token.
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: worker-scalable
spec:
  template:
    metadata:
      labels:
        role: worker
        managed-by: karpenter
    spec:
      nodeClassRef:
        group: karpenter.k8s.aws
        kind: EC2NodeClass
        name: default
      requirements:
      - key: "node.kubernetes.io/instance-type"
        operator: In
        values: ["t3.medium", "t3.large", "t3.xlarge"]
      - key: "karpenter.sh/capacity-type"
        operator: In
        values: ["on-demand"]
      - key: "kubernetes.io/arch"
        operator: In
        values: ["amd64"]
      - key: "topology.kubernetes.io/zone"
        operator: In
        values: ["ap-northeast-2a", "ap-northeast-2c"]
      taints:
      - key: "workload"
        value: "ai"
        effect: "NoSchedule"
  limits:
    cpu: 20
    memory: 40Gi
  disruption:
    consolidationPolicy: WhenEmptyOrUnderutilized  # with WhenEmpty, a burst's last pods block node removal: docs/nodes/scheduling.md
    consolidateAfter: 30s
    budgets:
    - nodes: "10%"
    - nodes: "1"
---
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
  name: default
spec:
  amiFamily: Ubuntu
  instanceProfile: karpenter-node-profile
  subnetSelectorTerms:
  - tags:
      karpenter.sh/discovery: "true"
  securityGroupSelectorTerms:
  - tags:
      karpenter.sh/discovery: "true"
  blockDeviceMappings:
  - deviceName: /dev/sda1
    ebs:
      volumeSize: 40Gi
      volumeType: gp3
      encrypted: true
  kubelet:
    systemReserved: {memory: 512Mi}
  metadataOptions:
    httpEndpoint: enabled
    httpProtocolIPv6: disabled
    httpPutResponseHopLimit: 1
    httpTokens: required
  userData: |
    #!/bin/bash
    set -ex
    apt-get update
    apt-get install -y containerd kubelet kubeadm kubectl
    containerd config default > /etc/containerd/config.toml
    systemctl restart containerd
    kubeadm join ${CLUSTER_ENDPOINT}:6443 \
      --token ${BOOTSTRAP_TOKEN} \
      --discovery-token-ca-cert-hash sha256:${CA_CERT_HASH}
  tags:
    Environment: dev
    ManagedBy: karpenter
