# Nodes that run your Ansible roles before they join. Use it in place of the EC2NodeClass of general.yaml, or copy its
# userData into the EC2NodeClass that `joinery import node` has written.
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
  name: general
spec:
  amiFamily: Ubuntu
  role: team-node
  subnetSelectorTerms:
    - tags: {karpenter.sh/discovery: team}
  securityGroupSelectorTerms:
    - tags: {karpenter.sh/discovery: team}
  blockDeviceMappings:
    - deviceName: /dev/sda1
      ebs: {volumeSize: 40Gi, volumeType: gp3}
  kubelet:
    systemReserved: {memory: 512Mi}
  # node.yml is a play for `hosts: all`, without the roles that install Kubernetes and join. If a task fails, the node is
  # removed. Do not put secrets in userData. For a private repository, read a deploy key from Parameter Store.
  userData: |
    #!/bin/bash
    set -euo pipefail
    export HOME=/root
    apt-get update || true    # a broken source of the image need not be the one that has Ansible
    apt-get install -y --no-install-recommends ansible-core git
    ansible-pull --url https://git.example.com/team/ansible.git --checkout main --full --inventory localhost, node.yml
