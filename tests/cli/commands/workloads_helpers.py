"""Runs `joinery workloads` on manifests."""

import yaml
from click.testing import CliRunner

from agent.cli import root


def of_files(objects, *arguments):
    return CliRunner().invoke(root, ["workloads", "-f", "-", *arguments], input=yaml.safe_dump_all(objects))
