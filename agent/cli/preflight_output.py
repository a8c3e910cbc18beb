"""Runs the checks of the installation for `joinery check` (without -f) and `joinery try`, and prints the findings.

The checks themselves are in ``agent.preflight``. There are many, and their full output would bury the failures. So
without `-v`, failures come first and in full, other problems in a *brief* form of one line and perhaps a command, and
passed checks are only counted.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import click
import msgspec

from agent import preflight
from agent.aws.errors import AwsError
from agent.aws.session import AwsSession
from agent.cli.aws_session import aws_session
from agent.cli.daemon_settings import load_recorded_settings, load_settings, uses_settings_file
from agent.cli.printing import print_messages
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.kubeconfigs.connection import default_path
from agent.model.messages.command_markup import strip_command_markup
from agent.model.user_messages import Level, UserMessage, sort_and_merge_messages
from agent.preflight.alerting import send_test
from agent.preflight.finding import FindingSummary, NoteFinding, UntestedFinding
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.settings import Settings, SettingsError, keys_without_value

_NEEDS_TEST_LAUNCH: Final = FindingSummary("not fully checked without a test launch", "`joinery try NODEPOOL`")
"""The brief form of all findings that only a real launch can settle. It is printed once, because they are all equal."""
_SUBJECT_AND_TEXT: Final = re.compile(r"((?:EC2NodeClass )?[a-z0-9.-]+): (.*)", re.DOTALL)
"""Matches a message that begins with the name of the object that it is about."""


def check_installation(
    settings_path: str, kubeconfig: str | None, output: str, *, send_test_only: bool, verbose: bool
) -> None:
    """Run all preflight checks, and print their findings as text or JSON. Exit with code 1 if any failed.

    With ``send_test_only``, run no checks, but send a test alert and a heartbeat instead.
    """
    try:
        settings = load_settings(settings_path, kubeconfig or default_path())
        session = aws_session(settings)
        if send_test_only:
            findings = list(send_test(settings))
        else:
            findings = list(run_checks(settings_path, settings, kubeconfig, session))
        session.close()
    except (SettingsError, KubeError, AwsError) as error:
        raise click.ClickException(str(error)) from error

    if output == "json":
        _print_json(findings)
    else:
        show_findings(findings, verbose=verbose or send_test_only)
    if any(finding.level == "fail" for finding in findings):
        raise click.exceptions.Exit(1)


def _print_json(findings: Sequence[preflight.Finding]) -> None:
    # The backticks around commands and the brief form are only for the terminal.
    entries = [
        msgspec.structs.replace(finding, fix=strip_command_markup(finding.fix), brief=None) for finding in findings
    ]
    document = {"apiVersion": API_VERSION, "kind": "Check", "findings": entries}
    click.echo(encode_indented_json(document).decode())


def show_findings(findings: Sequence[preflight.Finding], *, verbose: bool) -> None:
    """Print the findings, followed by a line that counts them."""
    # A ``NoteFinding`` is a passed check with something to say.
    shown = (finding for finding in findings if verbose or finding.level != "ok" or isinstance(finding, NoteFinding))
    print_messages(_as_messages(shown, verbose=verbose))

    failure_count = sum(finding.level == "fail" for finding in findings)
    hint = "" if verbose else "; -v shows reasons and fixes"
    click.echo(f"{len(findings)} checks, {failure_count} failed{hint}")


def show_failures(findings: Iterable[preflight.Finding]) -> None:
    print_messages(_as_messages(finding for finding in findings if finding.level == "fail"))


def run_checks(
    settings_path: str, settings: Settings, kubeconfig: str | None, session: AwsSession, only_pool: str = ""
) -> Iterator[preflight.Finding]:
    """Yield the findings of all checks. With ``only_pool``, other NodePools and their EC2NodeClasses are left out."""
    if uses_settings_file(settings_path):
        yield from _empty_setting_warnings(settings_path)

    kubeconfig = kubeconfig or settings.kubeconfig or default_path()
    # The cluster's copy of the settings leaves some out, such as secrets. The checks must not take those for unset.
    withheld = None if uses_settings_file(settings_path) else load_recorded_settings(kubeconfig).withheld
    with KubeApi.from_kubeconfig(kubeconfig) as api:
        context = preflight.CheckContext(
            settings, api, kubeconfig, session, utc_now, withheld=withheld, only_pool=only_pool
        )
        yield from preflight.run_checks(context)


def _empty_setting_warnings(path: str) -> Iterator[preflight.Finding]:
    """Yield a warning for each key in the settings file that has no value."""
    for name in keys_without_value(path):
        if name == "maxPricePerHour":
            consequence = "Joinery has no spending limit"
        else:
            consequence = "it is treated as unset"
        yield preflight.Finding(
            "settings", "warn", f"{name} is empty in {path}, so {consequence}", "give it a value, or remove the line"
        )


def _brief_form(finding: preflight.Finding) -> FindingSummary | None:
    """Return how to print the finding without `-v`, or None to print it in full."""
    if isinstance(finding, UntestedFinding):
        return _NEEDS_TEST_LAUNCH
    if finding.brief is not None:
        return finding.brief
    if finding.level == "fail" or "`" in finding.message:  # backticks mark a command
        return None

    # The message is never shortened, because it names the harm.
    if "`" in finding.fix:
        # Keep the whole fix, because the words around its command say when to run it.
        return FindingSummary(finding.message, finding.fix)
    if finding.fix and "; " not in finding.fix:
        return FindingSummary(f"{finding.message}; {finding.fix}")
    return FindingSummary(finding.message)  # a fix with several parts is left to `-v`


def _as_messages(findings: Iterable[preflight.Finding], *, verbose: bool = True) -> Iterator[UserMessage]:
    """Yield the findings as messages that begin with the name of their check."""
    messages_by_check: dict[str, list[UserMessage]] = {}
    for finding in findings:
        messages_by_check.setdefault(finding.check, []).append(_as_message(finding, verbose=verbose))

    for check, messages in messages_by_check.items():
        # So far, a message's subject is the object that it is about. Merge those that differ only in that. Then move
        # the objects' names, which ``heading`` includes, into the title, so that the check can become the subject.
        for message in sort_and_merge_messages(messages):
            yield msgspec.structs.replace(message, title=message.heading, subjects=(check,))


def _as_message(finding: preflight.Finding, *, verbose: bool) -> UserMessage:
    brief = None if verbose else _brief_form(finding)
    text = finding.message if brief is None else brief.line
    subject = ""
    if match := _SUBJECT_AND_TEXT.match(text):
        subject, text = match.groups()

    level: Level = "note" if isinstance(finding, NoteFinding) else finding.level
    if brief is None:
        return UserMessage.of(text, advice=finding.fix, level=level, subject=subject)
    return UserMessage.of("", title=text, advice=brief.command, level=level, subject=subject)
