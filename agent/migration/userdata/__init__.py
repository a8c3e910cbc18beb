"""Converts the userData of existing machines into that of an EC2NodeClass."""
