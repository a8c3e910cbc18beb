"""Secrets in a group's userData are recognized by their structure. All secrets here are made up."""

import base64
import gzip
import hashlib
import json
import random
import string
from urllib.parse import quote

import pytest

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.cloud_init import MAX_UNPACKED_BYTES, InvalidUserData
from agent.migration.userdata.conversion import import_user_data
from agent.migration.userdata.secret_redaction import SecretRedactor

WEAK = "madeup"
RANDOM = "Mad3UpK9xQ2vB7nT4zR8wLp5"
SHA256 = hashlib.sha256(b"made up").hexdigest()
SHA1 = SHA256[:40]
HEX_32 = SHA256[:32]
UUID = "1b4e28ba-2fa1-41d2-883f-0016d3cca427"
BINARY = base64.b64encode(hashlib.sha512(b"made up").digest()).decode()
CERTIFICATE = f"-----BEGIN CERTIFICATE-----\n{BINARY[:64]}\n{BINARY[64:]}\n-----END CERTIFICATE-----\n"


def redacted(text):
    return SecretRedactor(text, is_foreign=False).text(text)


def encoded(text):
    return base64.b64encode(text.encode()).decode()


@pytest.mark.parametrize(
    "template",
    [
        "export SECRET_KEY_BASE=@@",
        "echo DB_PWD=@@ >>/etc/environment",
        "PASSWORD_FOR_PROD='@@' ./setup",
        "PGPASSWORD=@@ psql -h db",
        "DBPASS=@@",
        "ENCRYPTION_KEY=@@",
        "GITHUB_PAT=@@",
        'Environment="VAULT_TOKEN_2=@@"',
        "DB_PASSWORD=${1:-@@}",
        'echo "${DB_PASSWORD:-@@}" >/etc/app',
        "clientSecret: @@",
        "db: {user: app, password: @@}",
        '{"apiKey":"@@","site":"eu"}',
        'curl -d "{\\"password\\": \\"@@\\"}" https://a.example',
        "aws_secret_access_key = @@",
        "password= @@",
        "password =@@",
        "password\t= @@",
        "password:\t@@",
        '{"password" : "@@"}',
        "<password>@@</password>",
        "//registry.example/:_authToken=@@",
        "machine git.example login ci password @@",
        "kubectl create secret generic a --from-literal=password=@@",
        "java -Djavax.net.ssl.keyStorePassword=@@ -jar a.jar",
        "keytool -list -password @@",
        "agent --client-secret \\\n  @@ --verbose",
        "mount -t cifs //files/share /mnt -o username=app,password=@@,vers=3.0",
        "aws configure set aws_secret_access_key @@",
        "curl -H 'X-Api-Key: @@' https://a.example",
        "curl 'https://a.example/install.sh?os=linux&access_token=@@&v=1'",
        "REDIS_URL=redis://:@@@cache.internal:6379",
        "DATABASE_URL=postgres://app:@@@db.internal/app",
        "export https_proxy=ops:@@@proxy.internal:3128",
        "DSN='app:@@@tcp(db:3306)/app'",
        "git clone https://$USER:@@@git.example/a.git",
        "git clone https://ops@a.example:@@@git.example/a.git",
        "export http_proxy='http://CORP\\ops:@@@proxy.internal:3128'",
        "helm pull oci://team+ci:@@@registry.example/a",
        "export http_proxy=http://ops:'@@'@proxy.internal:3128",
        "mysql -uroot -p@@ -e 'select 1'",
        "mysqldump -h db \\\n  -p'@@' app",
        "docker login -u ci -p@@ registry.example",
        "sshpass -p @@ scp -p a b:",
        "redis-cli -h cache -a @@ ping",
        "curl -fsSu deploy:@@ https://a.example",
        'curl --user="$NAME:@@" https://a.example',
        "pro attach @@",
        "curl -H PRIVATE-TOKEN:@@ https://a.example",
        "curl -H 'Authorization: ApiKey @@' https://a.example",
        "openssl pkcs12 -in a.p12 -passin pass:@@",
        "smbclient //files/share -U ops%@@",
        "mysql -e \"CREATE USER app IDENTIFIED BY '@@'\"",
        "printf '%s' '@@' | docker login -u ci --password-stdin",
        "docker login -u ci --password-stdin registry.example <<<@@",
        "echo 'ubuntu:@@' | sudo chpasswd",
        "chpasswd <<EOF\nroot:@@\nEOF",
        "P=@@\ngit clone https://ci:$P@git.example/a.git",
    ],
)
def test_even_a_weak_secret_is_redacted_by_its_name_or_position_and_the_rest_is_unchanged(template):
    assert redacted(template.replace("@@", WEAK, 1)) == template.replace("@@", "REMOVED_SECRET", 1)


@pytest.mark.parametrize(
    "template",
    [
        "echo 'db.internal:5432:app:app:@@' >~/.pgpass",
        "cat >~/.pgpass <<EOF\n*:*:*:app:@@\nEOF",
        "localhost:*:app:app:@@",
        "htpasswd -b /etc/nginx/users ops @@",
        "htpasswd -nbB ops @@ >users",
        "htpasswd -c -b -C 10 users ops '@@'",
        "password: |\n  @@\nuser: app",
        "db:\n  - password: >-\n      @@\n    user: app",
        "curl 'https://a.example/a?key=@@&v=1'",
        "curl 'https://a.example/a?v=1&code=@@'",
        "curl 'https://a.example/a?pw=@@'",
        "chpasswd <<EOF\nroot:@@\nops:@@\nEOF",
        "cat <<EOF | chpasswd\nroot:@@\nEOF",
        "printf 'root:@@\\nops:@@\\n' | chpasswd",
        "echo @@ | passwd --stdin ops",
        "passwd ops <<EOF\n@@\n@@\nEOF",
        "(echo @@; echo @@) | smbpasswd -s -a ops",
        "machine a.example\n  login ci\n  password @@",
        "machine a.example password @@ login ci",
        "[client]\npassword=@@",
        "mysql --password=@@",
        "mysqladmin -u root password @@",
        'mysqladmin -u root password "@@"',
        "redis-cli --pass @@ ping",
        "redis-cli AUTH @@",
        "curl -u ops:@@ https://a.example",
        "wget --http-password @@ a",
        "docker login --password @@ -u a",
        "az login -u a -p @@",
        "//files/share /mnt cifs user=app,pass=@@,vers=3.0 0 0",
        "mount -t cifs //f/s /mnt -o user=app%@@",
        "SSHPASS=@@ sshpass -e ssh a",
        "psql -c \"CREATE USER app WITH ENCRYPTED PASSWORD '@@'\"",
        "mysql -e \"ALTER USER a IDENTIFIED WITH mysql_native_password BY '@@'\"",
        "mysql -e 'CREATE USER a IDENTIFIED BY \"@@\"'",
        "mysql -e \"SET PASSWORD FOR a = '@@'\"",
        "mysql -e \"SET PASSWORD = PASSWORD('@@')\"",
        "rabbitmqctl add_user app @@",
        "rabbitmqctl change_password app @@",
        "mosquitto_passwd -b users app @@",
        "echo @@ | realm join -U ops a.example",
        "echo @@ | kinit ops",
        "echo -n @@ | cryptsetup luksFormat /dev/xvdb -",
        "echo @@ | sudo -S id",
        "echo @@ >/etc/app/password",
        "echo @@ >/etc/app/api-key",
        "echo '@@' | sudo tee /root/.vault_pass",
        "cat >/etc/app/db_password.txt <<EOF\n@@\nEOF",
        "echo bucket:@@ >/etc/passwd-s3fs",
        "useradd -p $(openssl passwd -6 @@) ops",
        "openssl enc -d -aes256 -k @@ -in a",
        "unzip -P @@ a.zip",
        "7z x -p@@ a.7z",
        "keytool -list -storepass @@",
        "keytool -list -keypass @@",
        "gpg --batch --passphrase @@ -d a",
        "ssh-keygen -N @@ -f a",
        "sqlcmd -U sa -P @@",
        "ipmitool -U a -P @@ power status",
        "echo 'mysql-server mysql-server/root_password password @@' | debconf-set-selections",
        "echo '[smtp.example]:587 ops:@@' >/etc/postfix/sasl_passwd",
        "rocommunity @@ 10.0.0.0/8",
        "auth_pass @@",
        "bindpw @@",
        "password @@",
        "ldap_default_authtok = @@",
        "etcdctl --user root:@@ get a",
        "lftp -u ops,@@ a.example",
        "echo -n ops:@@ | base64",
        "npm config set //r.example/:_password @@",
        "env:\n- name: DB_PASSWORD\n  value: @@",
        '{"name":"DB_PASSWORD","value":"@@"}',
        "define('DB_PASSWORD', '@@');",
        "os.environ['DB_PASSWORD'] = '@@'",
        "password:\n  @@",
        "PASSWORD=$'@@'",
        "jdbc:sqlserver://db;user=a;password=@@;",
        "htpasswd -b users ops @@ 2>/dev/null",
        'P=@@\necho "$P" >/etc/app/password',
        "echo 'db:6432:app:app:@@' >>$HOME/.pgpass",
        "password: |\n  @@\n\n  @@\nuser: app",
        "echo 'root:@@' | /usr/sbin/chpasswd",
    ],
)
def test_short_passwords_are_redacted_where_common_tools_take_them(template):
    assert redacted(template.replace("@@", WEAK)) == template.replace("@@", "REMOVED_SECRET")


@pytest.mark.parametrize(
    "text",
    [
        "htpasswd -c /etc/nginx/users ops",
        "openssl passwd -6 -stdin",
        "passwd -l root",
        "echo 000 >/run/key-status",
        'echo starting; echo "$TOKEN" >/etc/app/token',
        "echo 'ops:x:1000:1000::/home/ops:/bin/sh' >>/etc/passwd",
        "echo done; grep ops /etc/passwd",
        "echo failed || passwd -l root",
        "echo 'password requisite pam_pwquality.so' >>/etc/pam.d/common-password",
        "cat >~/.aws/credentials <<EOF\n[default]\nregion = us-east-1\nEOF",
        "cat >/etc/smb-credentials <<EOF\nusername=ops\npassword=$PASSWORD\nEOF",
        "cat >/opt/get-token <<EOF\n#!/bin/sh\nsync\nEOF",
        "cat >secret.yaml <<EOF\nkind: Secret\ndata:\nEOF",
        "cat >/etc/modules-load.d/k8s.conf <<EOF\noverlay\nbr_netfilter\nEOF",
        'echo "$TOKEN" >/etc/app/token',
        "echo 'Fetching the token' >>/var/log/token.log",
        "echo 'Setting password now'",
        "echo 1 >/proc/sys/net/ipv4/ip_forward",
        "echo 'net.ipv4.ip_forward=1' | tee /etc/sysctl.d/a.conf",
        "password: |\n  ${PASSWORD}\nuser: app",
        "refresh-token.sh: |\n  sync",
        "script: |\n  sync",
        "auth:\n  enabled: true",
        "if token:\n    break",
        "proxy_pass http://backend;",
        "docker run -p 127.0.0.1:5432:5432 --user 1000:1000 postgres",
        "ssh -L 127.0.0.1:5432:db:5432 a",
        "ip -6 addr add fd00:5432:a:b:c::1/64 dev eth0",
        "ssh-keygen -t ed25519 -N '' -f a",
        'ssh-keygen -N "" -f a',
        "wget https://a.example/a.zip -P downloads",
        "apt-get install -y zip unzip && cp -P a b",
        "curl 'https://a.example/a?os=linux&arch=amd64'",
        'curl "https://a.example/a?key=$KEY"',
        "env:\n- name: LOG_LEVEL\n  value: debug",
        "grep -q 'done$' a && echo ok",
        "mysqladmin -u root status",
        "echo 'deb https://a.example stable main' | sudo tee /etc/apt/sources.list.d/a.list",
        "cryptsetup status data | grep active",
        "echo YES | cryptsetup luksFormat /dev/xvdb /etc/luks",
    ],
)
def test_ordinary_lines_that_resemble_those_with_passwords_are_unchanged(text):
    assert redacted(text) == text


@pytest.mark.parametrize(
    ("path", "content"),
    [("/root/.pgpass", "db:6432:app:app:@@"), ("/etc/app/db_password", "@@"), ("/etc/app.yaml", "password: |\n  @@")],
)
def test_a_file_of_a_cloud_config_loses_its_short_password(path, content):
    files = json.dumps([{"path": path, "content": content.replace("@@", WEAK)}])

    imported = import_user_data(f"#cloud-config\nwrite_files: {files}\n")

    assert cloud_init.parse_cloud_config(imported.text)["write_files"] == [
        {"path": path, "content": content.replace("@@", "REMOVED_SECRET")}
    ]
    assert any(f"contained secrets ({path}, line" in note for note in imported.notes)


@pytest.mark.parametrize(
    "piece",
    ["echo a >", "htpasswd -b ", "passwd <<A\n", "password: |\n ", "*:", "a/", " ", "\n", "mysqladmin password "],
)
def test_a_password_after_many_unfinished_commands_is_redacted(piece):
    """A pattern that takes quadratic time would run into the test's timeout."""
    assert WEAK not in redacted(f"{piece * (50_000 // len(piece))}\necho {WEAK} >password.txt")


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("postgres://app:@@@db/app", "made/up@1"),
        ("postgres://app:@@@db/app", "made,up"),
        ("password: @@", "made up words"),
        ('PASSWORD="@@"', 'made \\"up\\" words'),
        ("PASSWORD=@@", "made,up"),
        ("echo '@@' | passwd --stdin ops", "made=up>&1"),
        ("password: |\n  @@", "*made up; words"),
        ("PASSWORD='@@'", "*made[up]"),
        ("PASSWORD=@@", "none0fThese"),
        ("git clone https://@@@git.example/a.git", "madeup123"),
        ("usermod --add '@@' ops", "$6$madeup$madeupmadeupmadeupmadeup"),
        ("./install.sh @@ --quiet", RANDOM),
        ("./install.sh @@", HEX_32),
        ("./install.sh @@", UUID),
        ("./install.sh @@", BINARY),
        ("./install.sh @@", encoded("made-up-user:made-up-word")),
        ("./install.sh @@", "/Mad3Up/K9xQ2+vB7nT4z/R8wLp5aB1cD2/eF3gH4"),
        ("X=@@", SHA256),
        ("VAULT_SECRET_ID=@@", UUID),
        ("curl https://hooks.example/services/T0/B0/@@", RANDOM),
        ("curl https://a.example/@@/a.tgz | sha256sum", HEX_32),
        ("API_TOKEN=@@ git pull", SHA1),
    ],
)
def test_a_secret_is_removed_as_a_whole(template, secret):
    assert redacted(template.replace("@@", secret, 1)) == template.replace("@@", "REMOVED_SECRET", 1)


@pytest.mark.parametrize(
    "alphabet", [string.ascii_letters + string.digits + "+/", string.ascii_lowercase + string.digits]
)
def test_nearly_every_random_key_without_a_name_is_removed(alphabet):
    chance = random.Random(1)
    keys = ["".join(chance.choices(alphabet, k=40)) for _ in range(500)]

    kept = [key for key in keys if redacted(f"./install.sh {key}") != "./install.sh REMOVED_SECRET"]

    assert len(kept) <= 10


@pytest.mark.parametrize(
    "text",
    [
        f'echo "{SHA256}  kubelet" | sha256sum -c',
        f'echo "{HEX_32}  a.tgz" | md5sum -c',
        f"RUNC_SHA256_AMD64={SHA256}",
        f'EXPECTED={SHA256}\necho "$EXPECTED a.tgz" | sha256sum -c',
        f"cat >sums <<EOF\n{SHA256}  kubeadm\nEOF",
        f"integrity: sha512-{BINARY}",
        f"ctr images pull registry.k8s.io/pause:3.10@sha256:{SHA256}",
        f"skopeo copy docker://registry.example:5000/app@sha256:{SHA256} dir:a",
        f"docker pull registry.example/app:{SHA1}",
        f"git -C /opt/app checkout {SHA1}",
        f"curl -O https://raw.githubusercontent.com/a/b/{SHA1}/install.sh",
        f"apt-key adv --keyserver keyserver.ubuntu.com --recv-keys {SHA1.upper()}",
        f"kubeadm join a:6443 --discovery-token-ca-cert-hash sha256:{SHA256}",
        "kubeadm join --discovery-token-unsafe-skip-ca-verification 10.0.0.1:6443",
        "apt-get install -y containerd.io=1.7.22-1 linux-modules-extra-6.8.0-1021-aws",
        "CONTAINERD_VERSION=v0.0.0-20240101120000-a1b2c3d4e5f6",
        "curl -LO https://a.example/v1.5.1/cni-plugins-linux-amd64-v1.5.1.tgz",
        "sh NVIDIA-Linux-x86_64-550.90.07.run",
        "aws ec2 attach-volume --volume-id vol-0a1b2c3d4e5f6a7b8 --instance-id i-0a1b2c3d4e5f6a7b8",
        "mount fs-0a1b2c3d4e5f6a7b8.efs.us-east-1.amazonaws.com:/ /mnt",
        "mkfs.xfs /dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0a1b2c3d4e5f6a7b8",
        f"echo 'UUID={UUID} /data xfs defaults 0 2' >>/etc/fstab",
        f"mount /dev/disk/by-uuid/{UUID} /data",
        f"KMS_KEY=arn:aws:kms:us-east-1:111122223333:key/{UUID}",
        f"API={HEX_32}-1234567890.us-east-1.elb.amazonaws.com",
        "aws iam attach-role-policy --policy-name AmazonS3ReadOnlyAccess",
        "--feature-gates=InPlacePodVerticalScaling=true,KubeletCgroupDriverFromCRI=true",
        "--register-with-taints=auth=only:NoSchedule --authentication-token-webhook=true",
        "containerLogMaxFiles: 5\nimageGCHighThresholdPercent: 80",
        "token = response.read()",
        "if token == expected:",
        "TOKEN= make install",
        "taints:\n- key: dedicated\n  value: gpu",
        "aws ec2 create-tags --tags Key=Name,Value=worker",
        "aws ec2 modify-instance-metadata-options --http-tokens required",
        "aws s3api get-object --bucket ours --key join/config.yaml out",
        "TOKEN_FILE=token.txt SECRET_NAME=prod/db TOKEN_TTL=21600 MAX_TOKENS=4096 PRIVATE_IP=10.0.0.5",
        "PASSWORD=$(aws ssm get-parameter --name /db/password --with-decryption)",
        "aws ecr get-login-password | docker login -u AWS --password-stdin registry.example",
        'curl -u "$USER:$PASSWORD" https://a.example',
        'git clone https://"$USER":"$PASSWORD"@git.example/a.git',
        f"skopeo copy docker://alpine:3@sha256:{SHA256} dir:a",
        "sed -i 's/PasswordAuthentication yes/PasswordAuthentication no/' /etc/ssh/sshd_config",
        "gpgkey=https://pkgs.k8s.io/core:/stable:/v1.34/rpm/repodata/repomd.xml.key",
        "git clone ssh://git@git.example/a.git && git clone git@git.example:team/a.git",
        "mkdir -p /opt/a && mysql -u app -p app && ssh -p 2222 a",
        f"echo 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5{BINARY[:48]} ops@a' >>authorized_keys",
        f'SSH_KEY="ssh-ed25519 AAAAC3NzaC1lZDI1NTE5{BINARY[:48]} ops@a"',
        f"cat >ca.crt <<EOF\n{CERTIFICATE}EOF",
        f"certificate-authority-data: {encoded(CERTIFICATE)}",
        f"echo {encoded('net.ipv4.ip_forward = 1\\n')} | base64 -d >/etc/sysctl.d/a.conf",
    ],
)
def test_checksums_versions_ids_and_public_keys_are_not_redacted(text):
    assert redacted(text) == text


def test_a_cloud_config_loses_its_secrets_and_keeps_its_public_keys():
    imported = import_user_data(f"""#cloud-config
users:
- name: ops
  lock_passwd: false
  hashed_passwd: $6${WEAK}
  ssh_authorized_keys: [ssh-rsa AAAAB3NzaC1yc2E{BINARY[:80]} ops]
apt:
  proxy: http://ops:{WEAK}@proxy.internal:3128
  sources: {{docker: {{keyid: {SHA1.upper()}}}}}
rh_subscription: {{activation-key: {WEAK}, org: 12345}}
write_files:
- {{path: /etc/app.env, content: "SECRET_KEY_BASE={WEAK}"}}
- {{path: /etc/app/keystore.p12, encoding: b64, content: {BINARY}}}
- {{path: /etc/apt/keyrings/docker.gpg, encoding: b64, content: {BINARY[4:]}}}
runcmd:
- [mysql, -p{WEAK}, -e, select 1]
""")

    assert WEAK not in imported.text
    assert BINARY not in imported.text
    for public in (f"AAAAB3NzaC1yc2E{BINARY[:80]}", SHA1.upper(), BINARY[4:], "lock_passwd: false", "org: 12345"):
        assert public in imported.text


def test_a_secret_in_a_comment_of_an_otherwise_unchanged_cloud_config_is_removed():
    imported = import_user_data(f"#cloud-config\n# password: {WEAK}\npackages: [jq]\n")

    assert imported.text == "#cloud-config\npackages: [jq]\n"


def test_an_ignition_configuration_keeps_its_checksums():
    script = f"#!/bin/sh\necho '{SHA256}  a' | sha256sum -c\n"
    files = [
        {"path": "/opt/a.sh", "contents": {"source": f"data:,{quote(script)}"}},
        {"path": "/opt/a", "contents": {"source": "https://a.example/a", "verification": {"hash": f"sha256-{SHA256}"}}},
    ]
    text = json.dumps({"ignition": {"version": "3.3.0"}, "storage": {"files": files}})

    assert import_user_data(text).text == text


@pytest.mark.parametrize("piece", ["a", "a=", "token=/", "curl ", "://a:", "-----BEGIN PRIVATE KEY-----", "token: a "])
def test_a_very_long_line_is_redacted_to_its_end(piece):
    """A pattern that takes quadratic time would run into the test's timeout."""
    text = piece * (50_000 // len(piece))

    assert WEAK not in redacted(f"{text}\nPASSWORD={WEAK}")


def base64_url(data):
    return f"data:;base64,{base64.b64encode(data).decode()}"


def percent_url(data):
    return f"data:,{quote(data)}"


def ignition_with(file):
    return json.dumps({"ignition": {"version": "3.3.0"}, "storage": {"files": [file]}})


@pytest.mark.parametrize("url", [base64_url, percent_url])
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (gzip.compress(b"PASSWORD=madeup\n", mtime=0), "PASSWORD=REMOVED_SECRET\n"),
        (gzip.compress(b"\xff\0madeup", mtime=0), "REMOVED_SECRET"),
        (b"\xff\0madeup", "REMOVED_SECRET"),
    ],
    ids=["compressed text", "compressed binary", "binary"],
)
def test_a_compressed_or_binary_ignition_file_loses_its_secrets(url, data, expected):
    contents = {"source": url(data), "verification": {"hash": f"sha256-{SHA256}"}}
    if data.startswith(b"\x1f\x8b"):
        contents["compression"] = "gzip"

    imported = import_user_data(ignition_with({"path": "/etc/app", "contents": contents, "append": [contents]}))

    new_contents = {"source": percent_url(expected)}
    assert json.loads(imported.text)["storage"]["files"] == [
        {"path": "/etc/app", "contents": new_contents, "append": [new_contents]}
    ]
    assert any("contained secrets" in note for note in imported.notes)


@pytest.mark.parametrize("url", [base64_url, percent_url])
@pytest.mark.parametrize(
    ("path", "data"),
    [("/etc/motd", b"hello there\n" * 30), ("/etc/docker.gpg", base64.b64decode(BINARY))],
    ids=["text", "public key"],
)
def test_a_compressed_ignition_file_without_secrets_is_unchanged(url, path, data):
    text = ignition_with({"path": path, "contents": {"source": url(gzip.compress(data)), "compression": "gzip"}})

    assert import_user_data(text).text == text


@pytest.mark.parametrize("url", [base64_url, percent_url])
def test_an_ignition_file_that_is_too_large_once_decompressed_is_rejected(url):
    contents = {"source": url(gzip.compress(b" " * (2 * MAX_UNPACKED_BYTES))), "compression": "gzip"}

    with pytest.raises(InvalidUserData, match="more than 1 MiB"):
        import_user_data(ignition_with({"path": "/etc/app", "contents": contents}))
