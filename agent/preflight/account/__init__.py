"""The checks of `joinery check` that concern the AWS account.

Permissions are tested with real calls where that is harmless, as in ``first_launch_dry_run`` and
``interruption_queue``. Otherwise they are simulated: start with ``iam_simulation``, which other checks use too. If a
permission is missing, ``suggested_iam_statements`` builds the statement to add.

``iam_roles`` checks who can use the nodes' roles. ``vcpu_quotas``, ``spending_cap`` and ``retained_disks`` check what
the account may launch, and what it pays for.
"""
