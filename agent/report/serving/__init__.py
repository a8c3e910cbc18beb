"""What the running daemon publishes: the status page, its JSON, the Prometheus metrics and the webhook.

Start with ``reporter``, which completes the last cycle's status document and hands it to the other modules:

* ``status_server`` is the HTTP server, and ``status_client`` is how commands query it.
* ``status_page`` renders the HTML templates in this directory, with a chart from ``cost_chart``.
* ``metrics`` and ``gauges`` have the Prometheus metrics, and ``webhook`` posts problems to a chat.
* ``cost_jump`` finds one more problem, in the recorded costs.
"""
