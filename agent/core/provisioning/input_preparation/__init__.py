"""Prepares the copies of the ``pods`` and ``nodes`` that ``scheduler_input`` gives to the scheduler."""
