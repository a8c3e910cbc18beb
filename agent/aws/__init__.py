"""Joinery's client for AWS: calls the APIs through boto3, and returns the values of ``agent.model``.

Start with ``session``, which creates the boto3 clients, and ``errors``, which translates botocore's exceptions into
``AwsError``. Then read ``ec2``, which launches and terminates instances.

* Launching: ``nodeclass_resolution`` looks up what an EC2NodeClass selects, with the help of ``images`` and
  ``capacity_reservations``. ``launch_templates`` turns the result into a launch template, and ``create_fleet`` builds
  the launch request and parses the response. After a failure, ``offerings_to_avoid`` says what not to ask for again.
* Instance types and prices: ``instance_types`` and ``prices`` read them from AWS, and ``bundled_instance_types`` from a
  table that ships with Joinery. ``price_table`` holds the prices from either source. Commands get types and prices
  through ``live_catalog`` or, without AWS, ``catalog_for_manifests``.
* Running instances: ``interruptions`` reads EC2's notices, and ``target_groups`` registers with load balancers.

Each of the other modules covers one kind of resource or one API.

Spell each IAM action as a string literal of the form ``service:Operation``. ``tests/aws/iam/test_policies.py`` searches
the source for these literals, and compares them with the IAM policies.
"""
