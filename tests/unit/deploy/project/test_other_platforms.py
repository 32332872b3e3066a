"""The commands that a first deploy quotes from a Procfile and a Dockerfile."""

from pathlib import Path

import pytest

from litefs_django.deploy.project.other_platforms import find_build_lines, find_processes, quote
from litefs_django.deploy.project.secret_values import without_secrets
from tests.unit.deploy.review.test_settings_findings import Site


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


DOCKERFILE = """\
FROM node AS assets
run npm ci
# RUN old
FROM python
RUN --mount=type=cache,target=/var/cache apt-get update \\
    # a comment
    && apt-get install -y libmagic1 \\
    && rm -rf /var/lib/apt
RUN python -m pip install -r requirements.txt; uv sync --frozen && useradd site
RUN python -c "import a; a.build()" 2>&1
RUN <<EOT
set -e
uv run manage.py rebuild
EOT
CMD gunicorn shop.wsgi
"""


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_the_build_lines_of_a_dockerfile(tmp_path: Path, newline: str) -> None:
    (tmp_path / "Dockerfile").write_text(DOCKERFILE, newline=newline)
    lines = ["npm ci", "apt-get install -y libmagic1", 'python -c "import a; a.build()" 2>&1']
    assert find_build_lines(Site(tmp_path).project) == {"Dockerfile": [*lines, "uv run manage.py rebuild"]}


def test_only_the_sites_own_files_for_production(tmp_path: Path) -> None:
    names = ["Dockerfile.prod", "Dockerfile.dev", "compose/production/web/Dockerfile", "compose/local/web/Dockerfile"]
    write(tmp_path, dict.fromkeys(names, "FROM python\nRUN make") | {"proxy/Dockerfile": "FROM nginx\nRUN make"})
    assert list(find_build_lines(Site(tmp_path).project)) == ["Dockerfile.prod", "compose/production/web/Dockerfile"]


def test_a_procfile_above_manage_py(tmp_path: Path) -> None:
    site = Site(tmp_path)
    write(tmp_path, {"Procfile": "web: gunicorn\n# old: a\nclock:python tick.py\n", "src/manage.py": ""})
    site.directory = tmp_path / "src"
    assert find_processes(site.project) == {"../Procfile": ["clock: python tick.py"]}


def test_the_commands_of_a_start_script(tmp_path: Path) -> None:
    script = "#!/bin/sh\n# ./manage.py old\n  ./manage.py sendalerts &\nexec gunicorn\n"
    dockerfile = 'RUN if [ "$A" ]; then make; fi\nCMD ["/opt/run.sh"]'
    site = Site(tmp_path)
    write(tmp_path, {"docker/run.sh": script, "docker/other.sh": script, "Dockerfile": dockerfile})
    assert find_build_lines(site.project) == {"Dockerfile": ["make"], "docker/run.sh": ["./manage.py sendalerts &"]}


def test_a_procfile_from_powershell(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text("worker: work\r\n", "utf-16")
    assert find_processes(Site(tmp_path).project) == {"Procfile": ["worker: work"]}


def test_a_quote_is_short_and_cannot_control_the_terminal() -> None:
    assert quote({"Procfile": []}) == ""
    lines = quote({"Dockerfile": ["echo \x1b[2J" + "a " * 500] * 23}).splitlines()[1:]
    assert (len(lines), lines[-1]) == (21, "    Dockerfile has 3 more.")
    assert all(line.isprintable() and len(line) < 230 for line in lines)


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("DJANGO_SECRET_KEY='a b' MODE=build make", "DJANGO_SECRET_KEY=... MODE=build make"),
        ("celery flower --basic_auth=ada:hunter2 --port=1", "celery flower --basic_auth=... --port=1"),
        ("upload --token hunter2", "upload --token ..."),
        ("curl https://ada:hun@ter2@a.test/b?c=hunter2 -O", "curl https://...@a.test/b?... -O"),
        ("curl -u ada:hunter2 -H 'Authorization: Bearer a.b' -O", "curl -u ... -H 'Authorization: ...' -O"),
        ("mysql -phunter2; docker login -p hunter2", "mysql -p... docker login -p ..."),
        ("npm config set //r/:_authToken hunter2", "npm config set //r/:_authToken ..."),
        ("celery worker -P solo -p 8000 -u web", "celery worker -P solo -p 8000 -u web"),
        ("notify live_51Habc0defGhi2klmnop", "notify live_..."),
        ("python manage.py compilejsi18n --noinput", "python manage.py compilejsi18n --noinput"),
    ],
)
def test_secrets_are_hidden(line: str, shown: str) -> None:
    assert without_secrets(line) == shown
