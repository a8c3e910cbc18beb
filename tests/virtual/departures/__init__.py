"""Every way out of a node, with every kind of pod, judged by what users would see.

`cases.py` has the table, `reasons.py` says why a node goes, `pods.py` what is on it, and `stage.py` what surrounds it.
`playing.py` plays a case, and `judge.py` holds its five outcomes against the table in ../README.md.
"""
