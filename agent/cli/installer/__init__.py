"""Installs Joinery on the control-plane nodes and removes it again, over SSH from the user's computer.

The user keeps the installation's files in a directory that is meant for Git, by default joinery/: the settings, the
SSH hosts, the NodePools and the IAM policies. We call it the Git directory.

Start with ``over_ssh`` (`joinery install`) or ``removal`` (`joinery uninstall`). They use the other modules:

* On the nodes: ``hosts`` runs the remote scripts, and ``release_archive`` packs what is sent.
* Settings: ``shared_settings`` merges those in Git with the secrets on the nodes. ``price_cap`` proposes the first cap.
* The Git directory: ``git_directory_files`` finds and reads it. ``git_directory_writer`` and ``flux_compatibility``
  write it.
* Advice: ``descheduler_warning`` before an installation, and ``left_in_aws`` after a removal.

``daemon_files`` uses the same SSH access for other commands, which need the daemon's history files.
"""
