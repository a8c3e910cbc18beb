"""Runs commands on other hosts over SSH. There are two independent clients, which both raise the types in ``errors``.

* ``connection`` uses paramiko. It keeps a connection open for several commands, and streams their output.
* ``openssh`` runs one script through the user's own `ssh` program, so that the user's SSH configuration applies.

Only CLI commands import this package. The daemon does not, to keep its memory use low.
"""
