"""Parses and validates what users write, and reports all errors at once, each with its path and a suggested fix.

Start with ``validator``, which checks an object against a pydantic model. It uses ``collect_all_errors`` to go on after
an error, and ``error_messages`` and ``did_you_mean`` to word it. ``yaml_parser`` turns a file into such objects, and
``original_spelling`` makes a message quote a value as that file has it.

Models are built from the classes in ``base_models``, and the field types in ``string_formats``, ``aws_names`` and
``cron_schedules``. ``field_descriptions`` extracts their docstrings for the CRDs.
"""
