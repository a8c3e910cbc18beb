"""The ID of a *bake*, which is one attempt to build an AMI from which nodes start sooner.

The builder instance, the AMI and its EBS snapshot all carry this ID in a tag, so its format must not change.
It is ``BASE-CONTAINERS-TIME``, and no part contains a dash:

* ``BASE`` is a digest of the AMI that the bake starts from, the builder's script and the disk's encryption.
* ``CONTAINERS`` is a digest of the container images that are pulled in advance.
* ``TIME`` is when the bake began.

``BASE-CONTAINERS`` identifies everything in the image, and is called the ID of its *recipe*.
"""

from datetime import datetime


def format_recipe_id(base_digest: str, containers_digest: str) -> str:
    return f"{base_digest}-{containers_digest}"


def format_bake_id(recipe_id: str, began_at: datetime) -> str:
    return f"{recipe_id}-{began_at:%Y%m%d%H%M%S}"


def base_part_of_bake_id(bake: str) -> str:
    """Return the ``BASE`` part of a bake's ID.

    Images with the same ``BASE`` differ only in the container images that they have pulled, so a node can start from
    any of them.
    """
    return bake.partition("-")[0]


def recipe_part_of_bake_id(bake: str) -> str:
    """Return the ``BASE-CONTAINERS`` part of a bake's ID."""
    return bake.rpartition("-")[0]
