"""A click group whose help shows each subcommand's whole summary. Click's own group cuts it off after one line."""

import click

_UNLIMITED_LENGTH = 10**6


class FullSummaryGroup(click.Group):
    """A group that does not shorten its commands' summaries. Use it as ``@click.group(cls=FullSummaryGroup)``."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List each command with the whole first sentence of its help."""
        rows = []
        for name in self.list_commands(ctx):
            command = self.get_command(ctx, name)
            if command is not None:
                rows.append((name, command.get_short_help_str(limit=_UNLIMITED_LENGTH)))
        with formatter.section("Commands"):
            formatter.write_dl(rows)
