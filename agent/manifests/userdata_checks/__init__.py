"""Checks an EC2NodeClass's ``spec.userData`` before an instance is launched with it.

Broken userData would otherwise show only as an instance that never joins. Start with ``userdata``. It looks up the
operating system's format in ``ami_families``, and then uses ``cloud_init``, ``shell_scripts`` or ``bottlerocket``.
Rendering the final userData is the job of ``agent.join``.
"""
