"""`joinery demo`: shows Joinery launching, consolidating and removing nodes, in a minute and a half and without AWS.

The real daemon runs against the sandbox, a simulated AWS and cluster. Start reading with ``story``, which has the
steps. It prints through ``terminal``, adds up the cost with ``bill``, and verifies the outcome with ``checks.py``.
``svg_recording`` is a separate tool, which turns the output into the README's picture.
"""
