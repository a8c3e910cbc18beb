"""Turns an EC2 instance into a node of a kubeadm cluster. This package uses both the Kubernetes API and AWS.

A new instance runs its userData, fetches a bootstrap token from SSM Parameter Store, and runs ``kubeadm join``.

* **userData:** start with ``userdata``. It fills the templates (``jinja_templates``) with the cluster's endpoint, CA
  and version (``cluster_info``). ``kubelet_config``, ``ecr_credential_provider``, ``bottlerocket`` and
  ``userdata_formats`` each supply one part. ``nodeclass_readiness`` renders it without a cluster, to find errors early.
* **Other scripts from the same templates:** ``image_builder_script`` prepares an AMI, and ``terraform_userdata`` boots
  the instances that Terraform creates. ``ssh_join`` runs a join script on an existing host.
* **Bootstrap tokens:** start with ``token_rotation``, which keeps a working token in Parameter Store. ``ssm_token``
  checks that token, ``token_secrets`` reads and writes the token Secrets, and ``tokens`` defines their format.
* **Identity:** ``sts_caller_identity`` verifies which instance has sent a kubelet's certificate request.
* ``existing_workers`` reads the nodes that Joinery did not launch, whose settings show what a new node needs.
"""
