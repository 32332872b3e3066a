"""LITEFS_DEPLOY, the environment file and the files of the project."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.deploy.common.configuration import parse_deploy_settings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.environment_file import (
    as_shell,
    check_environment_file,
    check_not_committed,
    from_shell,
    keep_out_of_git,
    readable_variables,
)
from tests.unit.deploy.disk import write

VALID = {"DOMAINS": ["example.com"], "MACHINES": {"web1": "root@203.0.113.1"}}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"DOMAINS": ["example.com {\nrespond 200"]}, '["DOMAINS"]: '),
        ({"DOMAINS": ["example.com\n"]}, '["DOMAINS"]: '),
        ({"DOMAINS": ["root@203.0.113.1"]}, "needs a domain, before the machines"),
        ({"DOMAINS": ["203.0.113.1"]}, "needs a domain"),
        ({"DOMAINS": ["2001:db8::1"]}, "needs a domain"),
        ({"DOMAINS": ["example.com", "*.example.com"]}, "'*.example.com' is not valid. The machines get no cert"),
        ({"DOMAINS": [".example.com"]}, "name each domain"),
        ({"DOMAINS": ["example.com,www.example.com"]}, "takes one domain"),
        ({"DOMAINS": ["Bücher.example"]}, "its ASCII form: 'xn--bcher-kva.example'."),
        ({"DOMAINS": ["straße.example"]}, "its ASCII form: 'xn--strae-oqa.example'."),
        ({"DOMAINS": ["https://Shop.example:8443/a"]}, "in lower case: 'shop.example'."),
        ({"DOMAINS": ["shop.example."]}, "in lower case: 'shop.example'."),
        ({"DOMAINS": [None, "localhost"]}, "Write a list of domain names"),
        ({"MACHINES": {"web1": "root@a.test -p 2222"}}, "ssh://root@203.0.113.1:2222"),
        ({"REDIRECTS": {"example.com": "https://www.example.com/"}}, '["REDIRECTS"]: '),
        ({"REDIRECTS": {"example.com": "example.com"}}, "example.com redirects, too"),
        ({"REDIRECTS": {"example.com": "www.example.com"}}, '"DOMAINS": ["www.example.com", "example.com"].'),
        ({"REDIRECTS": {"example.org": "example.com"}}, '"DOMAINS": ["example.com", "example.org"].'),
        ({"DOMAINS": ["a.test", "b.test"], "REDIRECTS": {"a.test": "b.test"}}, '"DOMAINS": ["b.test", "a.test"].'),
        ({"DOMAINS": "example.com"}, '["DOMAINS"]: '),
        ({"DOMAINS": []}, '["DOMAINS"] is missing'),
        ({"MACHINES": {"web1": "-oProxyCommand=x"}}, '["MACHINES"]: '),
        ({"MACHINES": {"../web1": "host"}}, '["MACHINES"]: '),
        ({"MACHINES": {"a": "a", "b": "b"}}, "Two machines tolerate no failure"),
        ({"WITNESSES": ["web1"]}, "some, but not all"),
        ({"PACKAGES": ["--purge"]}, '["PACKAGES"]: '),
        ({"PACKAGES": ["caddy-"]}, '["PACKAGES"]: '),
        ({"WORKERS": ["python 'manage.py"]}, '["WORKERS"]: '),
        ({"SCHEDULE": {"a": "daily\nUnit=other"}}, '["SCHEDULE"]: '),
        ({"PUBLIC_UPLOADS": ["avatars"]}, "that end with a slash"),
        ({"PUBLIC_UPLOADS": "avatars/"}, '["PUBLIC_UPLOADS"]: '),
        ({"DIRECTORIES": ["/srv/data"]}, '["DIRECTORIES"]: '),
        ({"INCLUDE": ["."]}, '["INCLUDE"]: '),
        ({"WORKER": []}, "Did you mean 'WORKERS'?"),
    ],
)
def test_invalid_settings(change: dict[str, Any], message: str) -> None:
    with pytest.raises(DeployError, match=re.escape(message)):
        parse_deploy_settings(VALID | change)


def test_environment_file(tmp_path: Path) -> None:
    lines = ["# A comment", "", "A=a b#c ", "export B = '$x \"y\"' # why", 'C="one', 'two"', "D=", "E=a=b'c", "F=é"]
    (tmp_path / "env").write_bytes("\r\n".join(lines).encode("utf-8-sig"))
    expected = {"A": "a b#c", "B": '$x "y"', "C": "one\ntwo", "D": "", "E": "a=b'c", "F": "é"}
    check_environment_file(tmp_path / "env", {})
    assert readable_variables(tmp_path / "env") == expected
    assert readable_variables(tmp_path / "missing") == {}


@pytest.mark.parametrize(
    "line", ["hunter2", "A='hunter2", "A-B=hunter2", "A='a'hunter2", "A=\0hunter2", "LITEFS_SECRET=hunter2"]
)
def test_mistake_in_the_environment_file(tmp_path: Path, line: str) -> None:
    (tmp_path / "env").write_text(f"FIRST=1\n\n{line}\n")
    with pytest.raises(DeployError, match=r"line 3: (write NAME=value|litefs_deploy sets LITEFS_SECRET)") as raised:
        check_environment_file(tmp_path / "env", {})
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("written", ["hunter2  # May", r'"hunter2\n"', r"'hunter2\\'", "hunter2\xa0"])
def test_a_deployed_value_that_dotenv_reads_differently(tmp_path: Path, written: str) -> None:
    deployed = {"A": written.strip("'\"")}
    (tmp_path / "env").write_text(f"A= {written}\n", "utf-8")
    check_environment_file(tmp_path / "env", {"A": "another value"})
    with pytest.raises(DeployError, match="line 1: A is deployed exactly as it is written") as raised:
        check_environment_file(tmp_path / "env", deployed)
    assert "hunter2" not in str(raised.value)

    (tmp_path / "env").write_text("A='{}'".format(deployed["A"].replace("\\", "\\\\")), "utf-8")
    check_environment_file(tmp_path / "env", deployed)
    assert readable_variables(tmp_path / "env") == deployed


@pytest.mark.parametrize("written", ["${FIRST}hunter2", '"$FIRST/hunter2"', "1\nA=hunter2"])
def test_a_doubtful_value_is_refused_unless_it_is_deployed(tmp_path: Path, written: str) -> None:
    (tmp_path / "env").write_text(f"FIRST=1\nA={written}\n")
    with pytest.raises(DeployError, match="line 2: A ") as raised:
        check_environment_file(tmp_path / "env", {"A": "another value"})
    assert "hunter2" not in str(raised.value)

    deployed = {"FIRST": "1", "A": written.strip('"').rpartition("=")[2]}
    check_environment_file(tmp_path / "env", deployed)
    assert readable_variables(tmp_path / "env") == deployed


@pytest.mark.slow
@given(
    st.lists(st.text(st.characters(codec="utf-8", exclude_characters="\0") | st.sampled_from("'\"$`\\\n")), min_size=20)
)
def test_values_stay_text(values: list[str]) -> None:
    variables = {f"V{number}": value for number, value in enumerate(values)}
    script = as_shell(variables) + "".join(f'printf "%s\\0" "${name}"\n' for name in variables)
    printed = subprocess.run(["sh"], input=script.encode(), capture_output=True, check=True).stdout
    assert printed.decode().split("\0")[:-1] == values
    assert from_shell(as_shell(variables)) == variables


@pytest.mark.parametrize("has_repository", [True, False])
def test_an_environment_file_gets_ignored_once(tmp_path: Path, has_repository: bool) -> None:
    write(tmp_path, {"secrets": "A=1"})
    if has_repository:
        subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    check_not_committed(tmp_path / "secrets")
    notes: list[str] = []
    for _ in range(2):
        keep_out_of_git(tmp_path / "secrets", tmp_path, notes.append)
    assert (tmp_path / ".gitignore").read_text() == "/secrets\n"
    assert notes == [f"Added secrets to {tmp_path}/.gitignore."]


def test_an_environment_file_that_git_could_commit(tmp_path: Path) -> None:
    write(tmp_path, {"secrets": "A=1", ".gitignore/file": ""})  # so that no line can be added, even by root
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    with pytest.raises(DeployError, match=r"git does not ignore it\. Add /secrets to"):
        keep_out_of_git(tmp_path / "secrets", tmp_path, print)
    subprocess.run(["git", "add", "secrets"], cwd=tmp_path, check=True)
    with pytest.raises(DeployError, match="git rm --cached"):
        keep_out_of_git(tmp_path / "secrets", tmp_path, print)


def test_the_module_of_django_dotenv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "dotenv.parser", None)
    with pytest.raises(DeployError, match="If you have django-dotenv"):
        check_environment_file(tmp_path / "env", {})
