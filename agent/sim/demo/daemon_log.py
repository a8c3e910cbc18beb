"""Shows the viewer of `joinery demo` what the Joinery daemon is doing, and why.

The daemon runs as a process of its own, and logs far more than a viewer can follow. So the demo polls that log, and
prints only launches, initialized nodes, drains and problems. Each log event is a JSON object. Its ``event`` field names
its type, and its ``why`` field, if any, has the daemon's reason.
"""

from typing import Any, Final

from agent.sim.demo.terminal import Terminal
from agent.sim.sandbox import Sandbox

LogEvent = dict[str, Any]

_EVENTS_IN_ERROR_MESSAGE: Final = 3


class DaemonLogFollower:
    """Follows the daemon's log and prints its important events to the demo's terminal."""

    def __init__(self, sandbox: Sandbox, terminal: Terminal) -> None:
        self._sandbox = sandbox
        self._terminal = terminal
        self._handled_event_count = 0
        self._launch_reasons_by_nodeclaim: dict[str, str] = {}
        self._printed_actions: set[tuple[str, str]] = set()
        """The pairs of an action and its node that have been printed."""
        self._blockers_by_node: dict[str, str] = {}
        """Why each node cannot be disrupted, in the order in which the nodes were first blocked."""

    def events(self, event_type: str = "") -> list[LogEvent]:
        """Return the log's events of this type, or all of them by default. There are none before the daemon starts."""
        if self._sandbox.daemon is None:
            return []
        return self._sandbox.daemon.events(event_type)

    def print_new_events(self) -> None:
        """Print the important events that were logged since the last call."""
        events = self.events()
        for event in events[self._handled_event_count :]:
            self._handle_event(event)
        self._handled_event_count = len(events)

    def latest_blocker(self) -> str:
        """Return why the node that was blocked last cannot be disrupted, or "" if no node is blocked.

        This is as of the last call of ``print_new_events``.
        """
        return next(reversed(self._blockers_by_node.values()), "")

    def describe_last_events(self) -> str:
        """Return the last log events as a suffix for an error message, or "" if there are none."""
        summaries = []
        for event in self.events()[-_EVENTS_IN_ERROR_MESSAGE:]:
            detail = event.get("why") or event.get("error") or ""
            summaries.append(f"{event.get('event')} {detail}".strip())
        if not summaries:
            return ""
        return "; last log events: " + " | ".join(summaries)

    def _handle_event(self, event: LogEvent) -> None:
        match event.get("event"):
            case "action":
                self._handle_action(event)
            case "launch":
                reason = self._launch_reasons_by_nodeclaim.get(str(event["claim"]), "")
                self._terminal.say(f"joinery launches {event['offering']}: {reason}", "money")
            case "disruption.blocked":
                self._blockers_by_node[str(event["node"])] = str(event["why"])
            case "notice" if event["level"] == "info":
                pass  # not a problem, such as a drain that waits some seconds for a replica
            case "refused" | "notice":
                self._terminal.say(f"joinery: {event['why']}", "bad")

    def _handle_action(self, event: LogEvent) -> None:
        """Remember the reason for a launch, or print a node's initialization or disruption."""
        object_name = str(event["object"])
        reason = str(event["why"])
        action = event["action"]
        if action == "Launch":
            # The later "launch" event names the offering, and is printed together with this reason.
            self._launch_reasons_by_nodeclaim[object_name] = reason
        elif action in {"InitializeNode", "DisruptNode"}:
            self._print_node_action_once(action, object_name, reason)

    def _print_node_action_once(self, action: str, node_name: str, reason: str) -> None:
        """Print an action unless it was already printed for this node, and forget what blocked the node."""
        if (action, node_name) in self._printed_actions:
            return
        self._printed_actions.add((action, node_name))
        self._blockers_by_node.pop(node_name, None)

        if action == "DisruptNode":
            node = f"node {node_name}"
            self._terminal.say(f"joinery drains {node}: {reason.replace(node, 'it')}")
        else:
            self._terminal.say(f"joinery: {reason}")
