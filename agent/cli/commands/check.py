"""`joinery check`: finds mistakes in an installation, or in files before they are applied.

The command has three modes:

* By default it runs the preflight checks against the cluster and AWS; see ``agent.cli.preflight_output``.
* With --send-test it only tests the webhook and the heartbeat URL.
* With -f it validates manifests and the daemon's settings file, with neither a cluster nor AWS. That mode is
  implemented here. It reports errors (``ManifestError``), which make the command fail, and notes (``ManifestNote``),
  which do not.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from agent.cli.file_arguments import expand_directories, find_unusable_node_classes, read_documents
from agent.cli.installer.git_directory_files import folder_option
from agent.cli.kubeconfig_options import daemon_kubeconfig_option
from agent.cli.options import settings_option
from agent.cli.printing import print_note
from agent.cli.record_files import daemon_host
from agent.manifests import CheckResult, ParsedFile, YamlDocument, check_documents
from agent.manifests.validation.error_messages import ManifestError, ManifestNote
from agent.model.reasons import pluralize
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.snapshot.from_files.conversion import explain_ignored_kind
from agent.snapshot.from_files.ignored_kinds import UNREAD_KIND_REASON


@click.command(name="check")
@click.option(
    "-f",
    "--filename",
    "files",
    multiple=True,
    metavar="FILE",
    help="Validate the manifests or settings in this file or directory (- for standard input), instead of checking "
    "the installation. May be repeated.",
)
@settings_option
@folder_option
@daemon_kubeconfig_option
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
@click.option("--send-test", is_flag=True, help="Only post a test message to webhookUrl and request heartbeatUrl.")
@click.option("-v", "--verbose", is_flag=True, help="Print every check, with its reasons and fixes.")
def check(
    *,
    files: tuple[str, ...],
    settings: str,
    folder: Path,
    kubeconfig: str | None,
    output: str,
    send_test: bool,
    verbose: bool,
) -> None:
    """Check the installation, or with -f validate manifest or settings files.

    Checks that need the daemon's host or its AWS credentials are reported as unknown on other computers. Nothing is
    changed: calls to EC2 use DryRun. Errors in files are printed to standard error as FILE: KIND/NAME: path: message.

    Exit codes: 0 no errors, 1 errors found, 64 usage error.
    """
    if files and send_test:
        raise click.UsageError("--send-test does not check files; omit -f")
    if files:
        _check_files(expand_directories(files, also_include=_is_settings_file), settings, output)
    elif send_test and (host := daemon_host(settings, folder, kubeconfig)) is not None:
        # The URLs are secrets that only the daemon's host has, so run the command there, over SSH.
        host.run_and_exit("check", "--send-test", "-o", output)
    else:
        from agent.cli.preflight_output import check_installation  # noqa: PLC0415 - files need no client of AWS or Kubernetes

        check_installation(settings, kubeconfig, output, send_test_only=send_test, verbose=verbose)


def _check_files(files: tuple[str, ...], settings_path: str, output: str) -> None:
    """Check the manifests and settings in the files, and print the result. Exit with code 1 if there are errors."""
    parsed_files = [(name, read_documents(name)) for name in files]
    attested = _uses_attested_admission([file for _, file in parsed_files], settings_path)

    errors: list[ManifestError] = []
    notes: list[ManifestNote] = []
    object_count = 0
    for name, file in parsed_files:
        if (settings := _settings_in(file)) is not None:
            errors += _settings_errors(name, settings)
            empty_keys = [key for key, value in settings.items() if value is None]
            for key in empty_keys:
                consequence = "Joinery has no spending limit" if key == "maxPricePerHour" else "it is treated as unset"
                notes.append(ManifestNote(name, "", "", key, f"is empty, so {consequence}"))
            object_count += 1
            continue

        result = check_documents(file.documents, warn_of_omissions=True)
        errors += [*file.errors, *result.errors, *find_unusable_node_classes(file.documents, attested=attested)]
        notes += [*_skipped_notes(file, result), *result.notes]
        object_count += sum(document.model is not None for document in file.documents)
        is_empty = not (file.documents or file.errors or file.has_list)  # a List without items is not a mistake
        if is_empty:
            errors.append(ManifestError(name, "", "", "", "contains no objects"))

    _print_result(errors, notes, object_count, output)
    if errors:
        raise click.exceptions.Exit(1)


def _print_result(errors: list[ManifestError], notes: list[ManifestNote], object_count: int, output: str) -> None:
    """Print the notes and errors to standard error, and the summary or the JSON document to standard output."""
    for note in notes:
        print_note(f"note: {note}")
    for error in errors:
        click.echo(str(error), err=True)
    if output == "json":
        body = {
            "apiVersion": API_VERSION,
            "kind": "Check",
            "objects": object_count,
            "faults": errors,
            "notes": notes,
        }
        click.echo(encode_indented_json(body).decode())
    elif not errors:
        click.echo(f"{pluralize(object_count, 'object')}, no errors")


def _uses_attested_admission(files: list[ParsedFile], settings_path: str) -> bool:
    """Return whether the setting `admission` is `attested`, with which a joining instance must prove its identity.

    Whether an EC2NodeClass is usable depends on that. A settings file among ``files`` takes precedence over this
    computer's own, at ``settings_path``.
    """
    candidates = list(files)
    with suppress(click.ClickException):  # this computer may have no settings file
        candidates.append(read_documents(settings_path))
    for file in candidates:
        if settings := _settings_in(file):
            return settings.get("admission") == "attested"
    return True  # what install.sh sets


def _is_settings_file(name: str) -> bool:
    """Return whether the file contains the daemon's settings, or has their usual name."""
    # With a syntax error, the content cannot be recognized. The name ensures that the error is still reported.
    return Path(name).name == "agent.yaml" or _settings_in(read_documents(name)) is not None


def _settings_in(file: ParsedFile) -> dict[str, Any] | None:
    """Return the file's content if it is a settings file, or else None.

    A settings file has a single document, which is not a Kubernetes object and has at least one known setting.
    """
    if file.errors or file.has_list or len(file.documents) != 1:
        return None
    content = file.documents[0].obj
    if "kind" in content:
        return None
    from agent.settings import Settings  # noqa: PLC0415 - slow import, not needed for manifests

    setting_names = (field.alias or name for name, field in Settings.model_fields.items())
    return content if any(name in content for name in setting_names) else None


def _settings_errors(file_name: str, content: dict[str, Any]) -> list[ManifestError]:
    """Return the errors that would keep the daemon from starting with these settings."""
    from agent.settings import SettingsError, parse  # noqa: PLC0415 - slow import, not needed for manifests

    try:
        parse(content, file_name)
    except SettingsError as error:
        # A printed ``ManifestError`` begins with the file name already.
        messages = [message.removeprefix(f"{file_name}: ") for message in error.faults]
        return [ManifestError(file_name, "", "", "", message) for message in messages]
    return []


def _skipped_notes(file: ParsedFile, result: CheckResult) -> list[ManifestNote]:
    """Return a "not checked" note for each object that was skipped, so that nobody assumes it is valid."""
    invalid_objects = {(error.kind, error.name) for error in result.errors}
    notes = []
    for document in file.documents:
        # A document has no model if it is invalid, or of a kind that is not checked.
        was_skipped = document.model is None and (document.kind, document.name) not in invalid_objects
        if was_skipped:
            message = f"not checked: {_skip_reason(document)}"
            notes.append(ManifestNote(document.source, document.kind, document.name, "", message))
    return notes


def _skip_reason(document: YamlDocument) -> str:
    """Return why a document was skipped: a misspelled kind or API version, or a kind that Joinery does not check."""
    reason = explain_ignored_kind(document.kind, document.api_version)
    return (
        "Joinery validates only the kinds of manifest that configure it, such as NodePool and EC2NodeClass"
        if reason == UNREAD_KIND_REASON
        else reason
    )
