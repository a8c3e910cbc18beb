"""Loads botocore's service models without their documentation, to save memory.

botocore keeps every model that it has read for the life of the process. EC2's alone takes 20 MB, half of it
documentation.
"""

import gzip
import json
from pathlib import Path
from typing import Any

import boto3
import botocore.session
from botocore.loaders import JSONFileLoader


class _LoaderWithoutDocumentation(JSONFileLoader):
    def load_file(self, file_path: str) -> Any:  # noqa: ANN401 - a model is any JSON
        """Return the JSON model at this path without its documentation, or None if there is no such file."""
        for path, opened in ((f"{file_path}.json", open), (f"{file_path}.json.gz", gzip.open)):
            if Path(path).is_file():
                with opened(path, "rb") as file:
                    return json.loads(file.read(), object_hook=_drop_documentation)
        return None


def create_session(region: str) -> boto3.Session:
    """Create a boto3 session whose models have no documentation. Raises ``BotoCoreError`` for an invalid region."""
    core = botocore.session.get_session()
    core.get_component("data_loader").file_loader = _LoaderWithoutDocumentation()
    return boto3.Session(botocore_session=core, region_name=region)


def _drop_documentation(model: dict[str, Any]) -> dict[str, Any]:
    # An API member may also be named "documentation"; its value is a shape, not text.
    if isinstance(model.get("documentation"), str):
        del model["documentation"]
    return model
