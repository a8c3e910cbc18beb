"""The trial on AWS (`make aws-trial`): creates a small cluster in the user's account, tests Joinery, and removes it.

The test suite only simulates AWS. The trial checks those assumptions against the real thing. Start with ``runner``.

* Before it: ``__main__`` is the command line, ``account_checks`` estimates the price, ``credentials`` makes sure that
  the login lasts, and ``state_file`` records the trial.
* During it: ``terraform`` creates the cluster. ``control_plane_steps`` runs the tests on the control plane, and prints
  ``step_results`` to the EC2 console. ``ec2_console_reader`` reads them there, and passes them to ``progress_report``.
* After it: ``removal`` deletes everything, with ``instances`` and ``leftover_resources``. ``stop_signals`` keeps Ctrl-C
  from skipping that.

Only ``control_plane_steps`` runs in the cluster. The rest runs on the user's computer, in a clone of the repository,
and needs no connection to the cluster. ``terminate_command`` is separate: it cleans up after any abandoned cluster.
"""
