"""The checks of `joinery check` that ask whether a new node would join safely, and work like the existing ones.

Start with ``joining``, which checks what `kubeadm join` needs. ``node_admission``, ``kubelet_restrictions``,
``role_trust`` and ``imds_access`` check who else could join, or use a node's credentials. The last two share
``tagged_instances``.

Fixed workers, which Joinery did not launch, often have settings that nobody wrote down. The other modules look for
signs of those, and warn if an EC2NodeClass lacks them:

* network: ``pod_network`` and ``cni_security_groups``;
* storage: ``storage_clients``, ``ebs_driver`` and ``data_on_nodes``;
* images: ``ecr_access`` for containers, and ``old_images`` for AMIs;
* other settings: ``node_prerequisites``, ``differences_from_workers`` and ``changed_workers``.
"""
