"""Patterns for the places in a setting, a command or a URL where a secret may begin.

``secret_redaction`` decides whether the value there is a secret, and where it ends. Each pattern starts only at the
beginning of a word or looks a limited distance ahead, so the time stays linear. A new pattern must do the same.
"""

import re
from typing import Final

_NAME: Final = r"(?P<name>[\w.-]++)"
_SEPARATOR: Final = (
    r" ?=> ?"
    r"|[ \t]++=(?!=)[ \t]*+"  # but not the comparison ==
    r"|=(?:[ \t]++(?=\S++$))?"  # in a shell, "NAME= command argument" has an empty value
    r"""|[ \t]*+:(?:[ \t]++|(?=\\?["']))"""
)
"""Matches what stands between a name and its value."""
BEFORE_NAMED_VALUE: Final = tuple(
    re.compile(pattern, re.IGNORECASE | re.MULTILINE)
    for pattern in (
        # NAME=value, name: value, "name": "value" and 'name' => 'value', but not a label or a path such as a.io/name
        rf"""(?<![\w./$-])(?<!\$\{{){_NAME}\\?(?:["']\]?)?(?:{_SEPARATOR})""",
        rf"\$\{{{_NAME}:?[-=]",  # ${NAME:-value}
        r"(?<![\w-])(?P<name>--?[a-z][\w-]++)(?:[ \t]|\\\n)++(?!-)",  # --name value
        rf"\bset +(?:\S{{1,100}}:)?{_NAME} +(?!=|for )",  # aws configure set name value, but not SQL's SET PASSWORD FOR
        rf"^[ \t]*+{_NAME}:\n[ \t]++(?=[^\s:]++$)",  # name:, with the value alone on the next line
        rf"""\bname"?: *+["']?{_NAME}["']?,?\s*+"?value"?: *+""",  # name: NAME, value: value, as in a Pod's env
        rf"""\(["']{_NAME}["'], *+(?=["'][^"'\n]{{1,300}}["']\))""",  # define('NAME', 'value')
        rf"""(?:-H|--header) +["']?{_NAME}:(?! )""",  # curl -H name:value
        rf"<{_NAME}>",  # <name>value</name>
        r"\b(?:login|machine) +\S{1,100}\s+(?P<name>password) +",  # login user password value, in .netrc
    )
)
"""Each matches up to a value, which is a secret if the group ``name`` says so."""

_OTHER_ARGUMENTS: Final = r"(?:\\\n|[^\n|;&]){0,300}?"
"""Skips arguments within one command, also across continued lines."""
_USER_AND_COLON: Final = r"""(?:["']?[^\s"':]{1,100}:)"""
_BEFORE_LAST_ARGUMENT: Final = (
    rf"{_OTHER_ARGUMENTS}(?<![\s>])[ \t]"
    r"""(?=(?:"[^"\n]{1,300}+"|'[^'\n]{1,300}+'|[^\s|;&<>)]{1,300}+)[ \t]*+(?:$|[|;&<>)#]|\d>))"""
)
_PASSWORD_FLAG_BY_COMMAND: Final = {
    r"login|sshpass|mongo\w{0,7}|useradd|usermod|7z[ar]?": "p",
    r"sqlcmd|bcp|ipmitool|zip|unzip": "P",
    r"redis-cli|valkey-cli": "a",
    r"ldap[a-z]{3,6}": "w",
    r"openssl +(?:enc|aes[\w-]{0,10})": "k",
    r"ssh-keygen": "N",
}
BEFORE_SECRET_ARGUMENT: Final = tuple(
    re.compile(pattern, re.MULTILINE)
    for pattern in (
        # mysql -pSECRET. After a space, the next word is a database.
        rf"\b(?:mysql|mariadb)[\w-]{{0,10}}\b{_OTHER_ARGUMENTS}\s-p(?=\S)",
        # docker login -p SECRET
        *(
            rf"(?<![\w.])(?:{command})\b{_OTHER_ARGUMENTS}\s-{flag} *"
            for command, flag in _PASSWORD_FLAG_BY_COMMAND.items()
        ),
        # htpasswd -b file user SECRET. Without -b, the last argument is the user.
        rf"\b(?:ht|mosquitto_)passwd(?={_OTHER_ARGUMENTS}\s-[a-zA-Z]{{0,5}}b){_BEFORE_LAST_ARGUMENT}",
        # rabbitmqctl add_user user SECRET, openssl passwd -6 SECRET
        rf"\b(?:rabbitmqctl +(?:add_user|change_password)|openssl +passwd)\b{_BEFORE_LAST_ARGUMENT}(?!-)",
        # mysqladmin password SECRET, redis-cli AUTH SECRET
        rf"\b(?:mysqladmin|mariadb-admin|redis-cli)\b{_OTHER_ARGUMENTS}\s(?i:password|auth)\b{_BEFORE_LAST_ARGUMENT}",
        # package/question password SECRET, for debconf
        r"\w/[\w/-]{1,100}+ password +",
        # A line "password SECRET", but not PAM's "password required pam_unix.so"
        r"^[ \t]*+password[ \t]++(?=[^\s=:]\S*+$)",
        # https://host/path?key=SECRET. Elsewhere, these names say nothing.
        r"(?<=[^\s&])[?&](?:key|code)=",
        # curl -u user:SECRET
        (
            rf"\b(?:curl|ctr|crictl|etcdctl)\b{_OTHER_ARGUMENTS}"
            rf"\s(?:-[a-zA-Z]{{0,5}}u *|--(?:proxy-)?user[ =]){_USER_AND_COLON}"
        ),
        # lftp -u user,SECRET
        rf"\blftp\b{_OTHER_ARGUMENTS}\s-u *[^\s,]{{1,100}},",
        # pro attach SECRET, vault login SECRET, requirepass SECRET; but not vault login -method=aws
        (
            r"\b(?:(?:pro|ua) +attach|vault +login|requirepass|masterauth|auth_pass|bindpw|rootpw|r[ow]community6?)"
            r"[ \t]++(?![\w-]{0,20}=)"
        ),
        # Authorization: Bearer SECRET
        r"(?i:\bAuthorization: *[a-z]{3,12}) +",
        # openssl -passin pass:SECRET
        r"\s-pass(?:in|out)? +pass:",
        # smbclient -U user%SECRET
        rf"\b(?:smbclient|net +ads|cifs)\b{_OTHER_ARGUMENTS}(?:\s-U *|\buser(?:name)?=)[^\s%,]{{1,100}}%",
        # CREATE USER app IDENTIFIED BY 'SECRET'
        r"""(?i:\bIDENTIFIED (?:WITH \w{1,40} )?BY) +(?=\\?["'])""",
        r"(?i:\bPASSWORD(?: +|\(| FOR \S{1,100} ?= ?))(?=')",
        # echo user:SECRET | base64, for an Authorization header
        rf"""\becho +(?:-n +)?{_USER_AND_COLON}(?=[^\s|/]{{1,300}} *\| *base64\b)""",
    )
)
"""Each matches up to a value that is a secret because of its position in a command."""

URL_CREDENTIALS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        # user:SECRET@host, also without a user or a scheme; but not host:8080/a@b or image:tag@sha256:...
        r"""(?<![^\s"'=/])[\w.%${}-]{0,100}:(?!//|\d+/)(?P<value>[^\s"',]{1,300})@(?!sha\d+:)(?=[\w$\[])""",
        # After a scheme, the user may be an email address or DOMAIN\name, and the secret may have commas or be quoted.
        r"""://[^\s"'/:]{0,100}:["']?(?P<value>[^\s"'/]{1,300})["']?@(?!sha\d+:)""",
        # https://SECRET@host, if the user is long or has other characters than a name; but not ssh://user@host
        r"""(?<!ssh)://(?P<value>(?=[a-z_-]{0,15}[^a-z_@-]|[^@]{16})[^\s"'/:@]{8,300}):?@""",
    )
)
"""In each, the group ``value`` is the secret."""
