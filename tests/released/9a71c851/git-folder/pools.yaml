apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
  name: workers
  annotations:
    kubernetes.io/description: like worker-ai
    joinery.sh/worker-traits: disk:/dev/sda1=40/gp3/3000/;group:sg-8f5f4ab53a5e91bdc;profile:karpenter-node-profile;subnet:subnet-3beba4ad0e4cd8a91
spec:
  template:
    spec:
      nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: workers}
      requirements:
      - {key: karpenter.k8s.aws/instance-family, operator: In, values: [t3]}
      - {key: kubernetes.io/arch, operator: In, values: [amd64]}
      - {key: karpenter.sh/capacity-type, operator: In, values: [on-demand]}
      # Nodes have at least 4 GiB, because pods that use more than they request soon fill a smaller
      # one. Lower this value, in MiB, only if all pods request what they use. See
      # docs/workloads/memory.md.
      - {key: karpenter.k8s.aws/instance-memory, operator: Gt, values: ['4095']}
      expireAfter: Never
  limits: {cpu: 6}
  disruption: {consolidationPolicy: WhenEmptyOrUnderutilized, consolidateAfter: 10m}
---
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
  name: workers
spec:
  amiFamily: Ubuntu
  amiSelectorTerms:
  - {alias: ubuntu@24.04}
  subnetSelectorTerms:
  - {id: subnet-3beba4ad0e4cd8a91}
  securityGroupSelectorTerms:
  - {id: sg-8f5f4ab53a5e91bdc}
  instanceProfile: karpenter-node-profile
  metadataOptions:
    httpEndpoint: enabled
    httpProtocolIPv6: disabled
    httpPutResponseHopLimit: 1
    httpTokens: required
  associatePublicIPAddress: false
  keyName: team
  blockDeviceMappings:
  - {deviceName: /dev/sda1, ebs: {volumeType: gp3, iops: 3000, volumeSize: 40Gi}}
  kubelet: {systemReserved: {memory: 512Mi}}
