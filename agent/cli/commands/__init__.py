"""The subcommands of `joinery`: one module for each command, or for a few commands that belong together.

A command parses its arguments, calls the lower layers and prints the result. Start with ``pause``, which is short and
typical. Code that several commands share is in ``agent.cli``.

Conventions in these modules:

* ``SECTIONS`` in ``agent.cli`` maps each command to its module, and repeats the first sentence of its help. The root
  group imports only the module of the command that runs, and looks up the function by the command's name.
* A command's docstring is its `--help` text.
* A command's parameter ``settings`` is the *path* of the daemon's settings file.
* ``echo`` prints messages, and adds the user's --context and --kubeconfig to the commands that they suggest.
  ``click.echo`` prints text unchanged, so use it for data such as JSON, manifests and scripts.
* Start-up time matters, so slow imports that only some code paths need are inside functions.
"""
