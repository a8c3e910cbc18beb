"""The steps of ``all_or_nothing_gangs``, which launches nodes for all pods of a gang or for none.

``leaving_out`` drops gangs until the others fit, and ``retries`` tries those again. Both use ``incomplete`` to find
and rank the gangs that lack nodes. ``messages`` tells their pods why they wait.
"""
