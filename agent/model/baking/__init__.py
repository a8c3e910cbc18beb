"""The state of baked images: AMIs that the daemon prepares, so that new nodes start without installing anything.

A *bake* is one attempt to make such an image, for one EC2NodeClass and architecture:

1. A *builder* instance boots the *base image*, which is the AMI that the class selects ("plain" in stored names).
2. The builder installs the software, pulls container images and powers off. Its disk becomes the baked image.
3. A *test node* boots the baked image. Other nodes use the image only if it starts sooner than the base image.

``records`` has the progress that is stored on the EC2NodeClass, ``condition`` what the user is told about it, and
``inventory`` what exists in EC2. ``bake_ids`` ties them together. ``core.provisioning.image_baking`` decides each step.
"""
