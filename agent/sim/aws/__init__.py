"""The simulated AWS that the sandbox and the tests run Joinery against.

It is built on moto, a library that mocks AWS. Moto accepts nearly any request and applies it at once, so by itself it
would not exercise Joinery's handling of errors, delays and permissions. This package wraps moto in a WSGI application
that adds those, and runs in a process of its own.

Start reading at ``server``, which routes each call to moto or to one of these modules:

* Checks before a call: ``fault_injection``, ``request_validation``, and ``iam`` (with ``required_permissions`` and
  ``iam_policy_evaluation``).
* Launches: ``create_fleet`` turns a fleet into calls of ``run_instances``, which applies the rules in ``account``,
  ``block_devices``, ``capacity_reservations`` and ``placement_groups``. ``client_tokens`` makes both idempotent.
* Changes over time: ``instance_states``, ``interruption_notices``, ``images`` and ``load_balancing``.
* Data and services that moto lacks: ``prices``, ``public_images`` and ``sts``.

They share ``query_protocol`` (requests and responses) and ``moto_backends`` (moto's state). Tests control the
simulation over HTTP: ``admin_api`` is the server side, and ``subprocess_client`` is the client.
"""
