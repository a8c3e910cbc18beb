"""Converts the userData of an Auto Scaling group into that of an EC2NodeClass.

The old userData usually joins the node with a token that expires, may contain passwords, and gives the kubelet labels
and taints that a NodePool has to know. Start reading at ``conversion``, which splits the userData into scripts and
files (``scripts_and_files``, ``shell_parser``) and passes each through these steps:

1. ``secret_redaction`` removes the secrets, with the help of the other ``secret_`` modules and ``random_literals``.
2. ``join_command`` makes ``kubeadm join`` use Joinery's token. ``join_detection`` finds that command.
3. Along the way, ``kubelet_options`` collects the labels, taints and kubelet settings.

Each format has a module: ``cloud_init_parts`` and ``ignition_config``, which both apply a ``transform``, and
``bottlerocket_settings``.
"""
