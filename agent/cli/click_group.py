"""A command group whose help shows whole sentences; click's own cuts them off after one line."""

import click


class Group(click.Group):
    """A group that does not shorten its commands' summaries. Use it as ``@click.group(cls=Group)``."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List each command with the whole first sentence of its help."""
        commands = ((name, self.get_command(ctx, name)) for name in self.list_commands(ctx))
        with formatter.section("Commands"):
            formatter.write_dl([(name, c.get_short_help_str(limit=10**6)) for name, c in commands if c is not None])
