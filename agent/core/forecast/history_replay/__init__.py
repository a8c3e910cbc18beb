"""Replays the recorded pods of past weeks with other NodePools, for `joinery report`."""
