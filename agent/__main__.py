"""Makes ``python -m agent`` run the ``joinery`` command."""

from agent.cli import main

main()
