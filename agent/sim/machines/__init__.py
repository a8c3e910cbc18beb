"""Turns the instances of the sandbox's simulated EC2 into nodes of its simulated cluster.

The simulated EC2 only records instances. A *machine* is the simulation of the software that would run on one.

A machine never runs its userData. It only reads the parts that matter to the cluster: where to join, the script's
phases, and the kubelet flags. Then it does over HTTP what the script, kubeadm and the kubelet would do: read the token
from Parameter Store, check the cluster's CA against the pinned hashes, request a certificate, register its Node, send
heartbeats and start pods. So a machine needs the same things to become a node here as on EC2, and does not join if one
is missing. A *builder*, an instance that prepares an AMI, goes through the phases of its script and powers off.

Start reading with ``runner``, which runs one machine for each instance: first ``boot``, and then ``kubelet``.

* ``userdata_reader`` parses the userData, and ``identity`` obtains the credentials, for ``boot``.
* ``hardware`` builds the Node object, and ``pod_failures`` decides which pods the kubelet cannot start.
* ``environment`` has what all machines share, including their timings.

Not implemented: kubeadm's signature check of cluster-info, containers and their networks, node-pressure eviction, and
kubelet settings other than labels, taints and reserved resources.
"""
