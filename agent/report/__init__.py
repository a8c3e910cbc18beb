"""All of Joinery's output for users and programs: tables, messages, JSON, metrics and the status page.

Nothing here makes decisions. It describes the daemon's snapshot (its view of the cluster and EC2) and its plan (what it
has decided to do). Start with ``status_document``, which defines the data that most output shows.

Each part uses only those that are listed after it:

* ``rights_and_metrics_docs`` generates two reference pages of the manual.
* ``serving`` has the status page, the metrics and the webhook, and ``costs`` has the advice of `joinery cost`.
* ``records`` writes the log, the Kubernetes Events and the history files, and reads those files.
* ``status`` builds and prints the status document.
* ``problems`` finds what needs the user's attention.
* ``plans`` prints plans, for `joinery plan` and `joinery explain`.
* ``status_problems`` derives the headline and the problems that need attention from a status document.
* ``status_document`` defines that document.
* ``formatting`` formats numbers, tables and JSON, and ``join_progress`` summarizes an instance's console output.
"""
