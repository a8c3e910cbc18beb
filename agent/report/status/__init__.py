"""Builds and prints the status document, which is behind `joinery status`, the status page and ``/api/v1/status``.

The document's classes are in ``agent.report.status_document``. Start with ``document_builder``, which fills them from a
snapshot of the cluster and its plan, and uses ``pending_pods`` to explain each pod without a node.

``status_text`` formats the document for a terminal. ``node_filters`` and ``saved_so_far`` serve both the command line
and the page. ``leader_status`` is the excerpt that the leading daemon publishes for commands on other computers.
"""
