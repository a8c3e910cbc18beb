"""The daemon's log and its files in /var/lib/joinery, and what `joinery report` makes of them."""
