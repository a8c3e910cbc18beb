"""The format of messages for users. ``agent.model.user_messages`` lays out a whole message with these parts.

Events, the log and JSON need a message as a single line. To write one:

* Separate its clauses with "; ".
* Put each command in backticks, and pass each name in it through ``quoting.shell_quote``.
* Build a command that destroys something as a ``Command`` (``agent.model.commands``), which adds a warning.
* Pass text from another program through ``quoting.quote_output``, so that nothing in it is taken for a command.

For a screen, such a line is taken apart again. ``command_markup`` finds its commands, ``sentences`` turns clauses into
sentences, and ``instructions`` gives each command a line of its own. No decision depends on any of this.
"""
