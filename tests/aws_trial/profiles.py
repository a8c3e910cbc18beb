"""A home folder with a profile for each way to log in to AWS. All keys are made up."""

import hashlib
import json
from pathlib import Path

from agent.sim.aws.interruption_notices import ACCOUNT

_USER = f"arn:aws:iam::{ACCOUNT}:user/kim"
_CONFIG = f"""
[profile keys]
aws_access_key_id = admin
aws_secret_access_key = admin
[profile login]
login_session = {_USER}
[profile logged-out]
login_session = {_USER}berly
[profile sso]
sso_session = team
sso_account_id = {ACCOUNT}
sso_role_name = admin
[sso-session team]
sso_start_url = https://sso.invalid/start
sso_region = eu-west-1
[profile mfa]
source_profile = login
role_arn = arn:aws:iam::{ACCOUNT}:role/admin
mfa_serial = arn:aws:iam::{ACCOUNT}:mfa/kim
[profile brief-after-mfa]
source_profile = mfa
role_arn = arn:aws:iam::{ACCOUNT}:role/brief
duration_seconds = 1800
"""


def write_profiles(home: Path) -> dict[str, str]:
    """Write the profiles and the file that `aws login` leaves, and return the variables that lead to them."""
    cache = home / ".aws/login/cache"
    cache.mkdir(parents=True, exist_ok=True)
    keys = dict.fromkeys(("accessKeyId", "secretAccessKey", "sessionToken"), "admin")
    login = dict.fromkeys(("refreshToken", "dpopKey", "clientId"), "unused")
    login["accessToken"] = keys | {"accountId": ACCOUNT, "expiresAt": "2100-01-01T00:00:00Z"}
    (cache / f"{hashlib.sha256(_USER.encode()).hexdigest()}.json").write_text(json.dumps(login))
    (home / ".aws/config").write_text(_CONFIG)
    return {"HOME": str(home), "AWS_CONFIG_FILE": str(home / ".aws/config")}
