"""The sandbox's machines: a small simulation of what boots when the embedded EC2 launches an instance.

A machine never runs its user data. It only reads the parts that matter to the cluster: the join facts, the phases, and
the kubelet flags. Then it does over HTTP what the script, kubeadm and kubelet would do: read the token from Parameter
Store, check the cluster's CA against the pinned hashes, request a certificate, register its Node, send heartbeats and
start pods. So a machine needs the same things to become a node here as on EC2, and does not join if one is missing.
A builder goes through the phases of its script and powers off.

Not implemented: kubeadm's signature check of cluster-info, containers and their networks, node-pressure eviction, and
kubelet settings other than labels and taints.
"""
