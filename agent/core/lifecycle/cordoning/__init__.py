"""Cordons and uncordons nodes. ``cordon_requests`` picks among the rules' requests; ``cordons`` builds the write."""
