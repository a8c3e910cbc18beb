"""The sandbox's AWS: moto, behind a layer that adds the rules and failures that it lacks."""
