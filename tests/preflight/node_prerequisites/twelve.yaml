# Twelve public kubeadm clusters on EC2, each reduced by a model to what bears on a new node.
#
#   machines   what their instances have; `shared`: the workers have the control plane's profile
#   runs       DaemonSets and pods; a pod runs `on` a worker unless it says control-plane
#   given      what a node of examples/general.yaml gets without being told
#   warnings   the checks that warn of that class
#   left       those that still warn once the class is changed as they say: their cure lies outside it
---
name: eco2
version: v1.28.4
machines: {key: ops, hops: 2, shared: true}
runs:
- {daemonset: calico-node, env: {CALICO_IPV4POOL_IPIP: Never, CALICO_IPV4POOL_VXLAN: Always}}
- {pod: scan-api, image: docker.io/team/scan, secret: hub, selects: {domain: scan}}
- {pod: ebs-csi-controller, image: public.ecr.aws/ebs-csi-driver/aws-ebs-csi-driver:v1, at: control-plane, pinned: true}
- {pod: alb, image: public.ecr.aws/eks/aws-load-balancer-controller:v2.7.1, at: control-plane, pinned: true}
warnings: [hop-limit, shared-role, ssh-key]
left: [hop-limit, shared-role]
---
name: troica
version: v1.30.5
machines: {key: ops, hops: 2, shared: true, source_dest_check: false, by_address: true}
runs:
- {daemonset: calico-node, env: {CALICO_IPV4POOL_IPIP: Always}}
- {pod: orders, image: 123456789012.dkr.ecr.ap-northeast-2.amazonaws.com/orders:1}
- {pod: ebs-csi-controller, image: public.ecr.aws/ebs-csi-driver/aws-ebs-csi-driver:v1, optional_key: true}
- {pod: external-secrets, image: ghcr.io/external-secrets/external-secrets:v0.10}
given: [ecr-provider]
warnings: [ecr, hop-limit, pod-role, shared-role, ssh-key]
left: [hop-limit, shared-role]
---
name: kubespray
version: v1.36.0
machines: {key: ops, by_address: true}
kubelet: {authentication: {x509: {clientCAFile: /etc/kubernetes/ssl/ca.crt}}}
config_maps:
  kube-proxy: {kubeconfig.conf: "clusters:\n- cluster:\n    server: https://127.0.0.1:6443\n"}
ip_pools: [{ipipMode: Never, vxlanMode: Always}]
runs: [{daemonset: calico-node}]
given: [ca-path, local-api]
warnings: [ssh-key]
---
name: capa
version: v1.34.1
machines: {key: ops, hops: 2, tags: {kubernetes.io/cluster/quick-start: owned}}
runs:
- daemonset: aws-cloud-controller-manager
  labels: {k8s-app: aws-cloud-controller-manager}
  image: registry.k8s.io/provider-aws/cloud-controller-manager:v1
  at: control-plane
- {pod: ebs-csi-controller, image: public.ecr.aws/ebs-csi-driver/aws-ebs-csi-driver:v1, at: control-plane, pinned: true}
- {daemonset: cilium}
config_maps:
  cilium-config: {routing-mode: tunnel}
given: [cloud-provider, cluster-tag]
warnings: [hop-limit, ssh-key]
left: [hop-limit]
---
name: kube-lab
version: v1.36.0
machines: {}
kubelet: {serverTLSBootstrap: true}
ip_pools: [{vxlanMode: Always}]
runs:
- {daemonset: calico-node}
- {pod: approver, image: ghcr.io/postfinance/kubelet-csr-approver:v1, env: {PROVIDER_REGEX: "^(cp|worker)-[0-9]+$"}}
warnings: [approver]
left: [approver]
---
name: play-builder
version: v1.35.0
machines: {source_dest_check: false, by_address: true}
ip_pools: [{ipipMode: Never, vxlanMode: CrossSubnet}]
runs: [{daemonset: calico-node}]
warnings: [source-check]
---
name: techiescamp
version: v1.36.0
machines: {key: ops, profile: false, by_address: true}
ip_pools: [{ipipMode: Never, vxlanMode: CrossSubnet}]
runs: [{daemonset: calico-node}]
warnings: [source-check, ssh-key]
---
name: lafayette
version: v1.31.2
machines: {key: ops, tokens: optional, shared: true, by_address: true}
user_data: "#!/bin/bash\nregion=$(curl -s http://169.254.169.254/latest/meta-data/placement/region)\n"
runs:
- {daemonset: kube-router, args: [--run-router=true]}
- {pod: efs-csi-controller, image: public.ecr.aws/efs-csi-driver/amazon/aws-efs-csi-driver:v2}
warnings: [hop-limit, pod-role, shared-role, source-check, ssh-key]
left: [hop-limit, shared-role]
---
name: rameez
version: v1.30.2
machines: {key: ops, by_address: true}
config_maps:
  kube-flannel-cfg: {net-conf.json: '{"Backend": {"Type": "vxlan"}}'}
runs:
- {daemonset: kube-flannel-ds}
- {pod: web, image: 123456789012.dkr.ecr.us-east-1.amazonaws.com/web:1, secret: ecr}
given: [ecr-provider]
warnings: [ecr, ssh-key]
---
name: scholzj
version: v1.26.1
machines: {key: ops, tokens: optional, tags: {kubernetes.io/cluster/small: owned}}
runs: [{daemonset: calico-node}]
---
name: garutilorenzo
version: v1.23.5
machines: {key: ops}
runs: [{daemonset: kube-flannel-ds}, {daemonset: longhorn-manager}]
---
name: cablespaghetti
version: v1.13.4
machines: {key: ops}
runs: [{daemonset: kube-flannel-ds}]
