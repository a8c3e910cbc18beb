"""The user's machine: Terraform, made-up credentials, and no endpoints but the simulated ones."""

import json
import os
import shutil
from pathlib import Path

from agent.sim.aws.subprocess_client import REGION
from tests.real.first_day import prepare, s3
from tests.real.nodes import aws, images
from tests.real.nodes.commands import run, say
from tests.real.nodes.isolation import GATEWAY, PATH


class Laptop:
    def __init__(self, folder: Path) -> None:
        assert not run("ip", "route", "show", "default"), "these tests run only where no route leads out"
        self.folder = folder
        tools = prepare.terraform_tools()
        mirror = f'filesystem_mirror {{\npath = "{tools}/plugins"\n}}'
        (folder / ".terraformrc").write_text(f"disable_checkpoint = true\nprovider_installation {{\n{mirror}\n}}\n")
        self.environment = {
            "HOME": str(folder),
            "PATH": f"{PATH}:{tools}/bin",
            "AWS_ACCESS_KEY_ID": "admin",
            "AWS_SECRET_ACCESS_KEY": "admin",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_ENDPOINT_URL": aws.URL,
            "AWS_ENDPOINT_URL_S3": s3.URL,
            # The provider reads a bucket's tags from ACCOUNT.HOST. As a proxy, the simulated S3 needs no such name.
            "AWS_ENDPOINT_URL_S3_CONTROL": "http://s3-control.test",
            "HTTP_PROXY": s3.URL,
            "NO_PROXY": GATEWAY,
        }

    def apply_example(self, **changes: object) -> str:
        """Apply examples/minimal with the local wheel, and return the output. ``changes`` go to the module cluster."""
        ignored = shutil.ignore_patterns(".terraform*", "*.tfstate*", "*.tfvars*")
        example = shutil.copytree(images.ROOT / "terraform", self.folder / "terraform", ignore=ignored)
        example /= "examples/minimal"
        module = {"kubernetes_version": images.KUBERNETES, **changes}
        (example / "override.tf.json").write_text(json.dumps({"module": {"cluster": module}}))
        terraform = ("env", "-i", *(f"{name}={value}" for name, value in self.environment.items()), "terraform")
        say("terraform apply")
        run(*terraform, "init", cwd=example)
        variables = (f"-var=region={REGION}", f"-var=local_wheel={prepare.WHEEL}")
        return run(*terraform, "apply", "-auto-approve", "-no-color", *variables, cwd=example)
