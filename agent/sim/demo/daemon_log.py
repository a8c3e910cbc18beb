"""Follows the daemon's log for the demo."""

from typing import Any, Final

from agent.sim.demo.terminal import Terminal
from agent.sim.sandbox import Sandbox

Event = dict[str, Any]
_LAST: Final = 3


class DaemonLogFollower:
    """Follows the daemon's log and prints its important events to the demo's terminal."""

    def __init__(self, sandbox: Sandbox, terminal: Terminal) -> None:
        self._sandbox = sandbox
        self._terminal = terminal
        self._events_read = 0
        self._reasons: dict[str, str] = {}
        """The reason for each launch, by NodeClaim name."""
        self._printed_actions: set[str] = set()
        self._blocked: dict[str, str] = {}

    def events(self, name: str = "") -> list[Event]:
        """Return the daemon's log events with this name, or all of them if no name is given."""
        return self._sandbox.daemon.events(name) if self._sandbox.daemon is not None else []

    def tell(self) -> None:
        """Print the important events that were logged since the last call."""
        events = self.events()
        for event in events[self._events_read :]:
            self._handle_event(event)
        self._events_read = len(events)

    def kept(self) -> str:
        """Return the daemon's reason for keeping the node that was blocked last, or an empty string."""
        return next(reversed(self._blocked.values()), "")

    def last_words(self) -> str:
        """Return the last log events as a suffix for an error message, or an empty string if there are none."""
        said = [f"{e.get('event')} {e.get('why') or e.get('error') or ''}".strip() for e in self.events()[-_LAST:]]
        return "; joinery said last: " + " | ".join(said) if said else ""

    def _handle_event(self, event: Event) -> None:
        """Print a log event if the viewer should see it, and remember why nodes cannot be disrupted."""
        match event.get("event"):
            case "action":
                self._handle_action(event)
            case "launch":
                reason = self._reasons.get(str(event["claim"]), "")
                self._terminal.say(f"joinery buys {event['offering']}: {reason}", "money")
            case "disruption.blocked":
                self._blocked[str(event["node"])] = str(event["why"])
            case "notice" if event["level"] == "info":
                pass  # such as a drain that waits some seconds for a replica
            case "refused" | "notice":
                self._terminal.say(f"joinery: {event['why']}", "bad")

    def _handle_action(self, event: Event) -> None:
        """Remember the reason for a launch, or print a node's initialization or disruption, once for each node."""
        about, why = str(event["object"]), str(event["why"])
        match event["action"]:
            case "Launch":
                self._reasons[about] = why
            case "InitializeNode" | "DisruptNode" as action if f"{action} {about}" not in self._printed_actions:
                self._printed_actions.add(f"{action} {about}")
                self._blocked.pop(about, None)
                drains = "joinery drains" if about in why else f"joinery drains node {about}"
                self._terminal.say(f"{drains}: {why}" if action == "DisruptNode" else f"joinery: {why}")
