"""The real machine.sh in a temporary directory. A script stands in for ssh, and prints text as a login script may."""

import io
import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import machine as module
from litefs_django.deploy.machines.facts import Facts, Listener, Retired
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.rendering import render
from litefs_django.system import unix_socket
from tests.support.machine import wait_until
from tests.support.requirements import require_program
from tests.unit.deploy.disk import read, write

_PROGRAMS = {
    "bin/ssh": '#!/bin/bash\nprintf "Welcome\\ncurrent=x\\n1"; echo Hello >&2; exec env SHLVL=0 sh -c "${@: -1}"',
    ".bashrc": "echo Again",  # under sshd, each bash reads it
    "bin/id": "#!/bin/sh\necho 0",
}
_STUBS = """
as_site() { "$@"; }
sync() { :; }
published_by() { content "$SITE/primary"; }
"""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    names = "SITE|CONFIG|CONFIGS|SHARED|STATE|RUN|DEPLOY|ZONES"
    script = re.sub(rf"(?m)^ *({names})=.*", rf"\1={tmp_path}/\1", module.SCRIPT)
    write(tmp_path, {**_PROGRAMS, "SITE/generation": "1"})
    (tmp_path / "SITE/published").mkdir()
    for name in _PROGRAMS:
        (tmp_path / name).chmod(0o755)
    (tmp_path / "SITE/current").symlink_to("releases/new")
    monkeypatch.setattr(module, "SCRIPT", script + _STUBS)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSH_CLIENT", "127.0.0.1 1 22")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    return tmp_path / "SITE"


@pytest.fixture
def lock() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def machine(site: Path, lock: ExitStack) -> Machine:
    machine = Machine("web1", "host", is_witness=False)
    machine.lock("token", "someone", lock)
    return machine


def start(machine: Machine, *call: str, input_size: int = 0) -> subprocess.Popen[bytes]:
    """Begin a change, and leave its connection open."""
    command = machine.command(*module._RUN_SCRIPT)
    process = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    module._send(process, module._script(machine.layout, "locked", "token", *call, input_size=input_size))
    return process


def facts(machine: Machine) -> Facts:
    machine.read_facts()
    return machine.facts


def test_a_login_script_changes_no_result(machine: Machine) -> None:
    assert (facts(machine).current, machine.facts.generation, machine.facts.is_locked) == ("new", 1, True)
    assert machine.call("printf", r"\0litefs_deploy output:\n") == b"\0litefs_deploy output:\n"
    assert machine.change("cat", data=bytes(200_000)) == "\0" * 200_000
    assert machine.run("echo", "a", output=(output := io.BytesIO())) == 0
    assert output.getvalue() == b"a\n"
    with pytest.raises(DeployError, match=r"^On web1:\nreason$"):
        machine.ask("sh", "-c", "echo reason; exit 1")


def test_a_login_script_that_runs_no_command(site: Path) -> None:
    write(site.parent, {"bin/ssh": "#!/bin/sh\necho Log in as admin."})
    with pytest.raises(DeployError, match=r"does not run commands.*Log in as admin\.$"):
        Machine("web1", "host", is_witness=False).read_facts()


def test_text_of_the_site_changes_no_other_fact() -> None:
    assert Facts.parse("current=a\nlisteners=80:x\rcurrent=a/site\n").current == "a"


def test_the_facts_are_decoded() -> None:
    facts = Facts.parse("listeners=80:nginx 53: x\nhosts=::1 a.litefs.internal\nretired=b,::2,7\nserver=held")
    assert facts.listeners == [Listener(80, "nginx"), Listener(53, "")]
    assert facts.hosts == {"a": "::1"}
    assert facts.retired == [Retired("b", "::2", 7)]
    assert facts.retired[0].as_word() == "b,::2,7"
    assert (facts.server_state, facts.server_release) == ("held", "")


@pytest.mark.parametrize("entry", ["b,::2", "b,::2,7,8", "b,::2,seven"])
def test_a_damaged_retired_entry(entry: str) -> None:
    with pytest.raises(DeployError, match=f"/retired has the damaged entry '{entry}'"):
        Facts.parse(f"retired=a,::1,6 {entry}")


def test_error_of_an_ssh_on_the_machine(machine: Machine) -> None:
    with pytest.raises(DeployError, match="On web1:\npip: Host key"):
        machine.ask("fail", "pip: Host key verification failed.")


def test_an_upload_on_a_dead_connection_holds_no_lock(machine: Machine, site: Path, lock: ExitStack) -> None:
    with start(machine, "write", f"{site}/upload", input_size=1 << 20) as upload:
        module._send(upload, bytes(200_000))  # more than a pipe takes, so the transfer has begun
        write(site.parent, {"STATE/download/copy": ""})
        lock.close()
        machine.lock("next", "someone", lock)
        machine.change("true")
        assert not (site.parent / "STATE/download").exists()
    assert not (site / "upload").exists()


def test_no_step_gets_half_of_its_input(machine: Machine, site: Path) -> None:
    with start(machine, "write", f"{site}/upload", input_size=10) as upload:
        upload.communicate(b"half")
    assert upload.returncode == 255
    assert sorted(path.name for path in site.iterdir()) == ["current", "generation", "published"]


@pytest.mark.slow
def test_a_change_of_the_data_outlives_its_connection(site: Path, lock: ExitStack) -> None:
    """The deploy ends its connection also if it has inherited an ignored SIGTERM."""
    write(site.parent, {"bin/ssh": _PROGRAMS["bin/ssh"].replace("exec env", "trap '' TERM; exec env")})
    machine = Machine("web1", "host", is_witness=False)
    machine.lock("token", "someone", lock)
    script = f"touch {site}/begun; until [ -e {site}/go ]; do sleep 0.01; done; echo text; echo more >&2"
    with start(machine, "change_data", "old", "", "2", "sh", "-c", script) as change:
        try:
            wait_until((site / "begun").exists, "the change has begun")
            assert change.stdout is not None
            change.stdout.close()
            assert facts(machine).is_pinned
            lock.close()
            with pytest.raises(DeployError, match="someone, whose command is finishing its last step"):
                machine.lock("next", "someone", lock)
        finally:
            (site / "go").touch()
    assert (facts(machine).current, machine.facts.generation, machine.facts.is_pinned) == ("old", 2, False)
    assert (site / "published/litefs/generation").read_text() == "2\n"


def test_a_failed_change_keeps_the_pin(machine: Machine, site: Path, lock: ExitStack) -> None:
    write(site.parent, {"DEPLOY/hold-requests": "", "DEPLOY/hold-reader": ""})
    with pytest.raises(DeployError, match="reason"):
        machine.change("change_data", "old", "", "3", "fail", "reason")
    lock.close()
    machine.lock("next", "someone", lock)
    assert [path.name for path in site.parent.glob("DEPLOY/hold-*")] == []
    assert (site / "published/litefs/generation").read_text() == "2\n"
    assert (facts(machine).current, machine.facts.generation, machine.facts.is_pinned) == ("new", 1, True)


def test_a_replica_follows_the_primary_without_the_deploy(machine: Machine, site: Path, lock: ExitStack) -> None:
    require_program("/usr/bin/python3")
    try:
        machine.change("follow", "abandoned", "", "2", "primary")
        machine.change("store_intent", '{"target": "old"}')
        machine.change("follow", "old", "", "2", "primary")
        lock.close()
        assert facts(machine).is_pinned
        with pytest.raises(Unreachable):
            machine.change("true")
    finally:
        (site / "primary").write_text("2\n")
    wait_until((site / "published/litefs/generation").exists, "it has switched")
    assert (facts(machine).current, machine.facts.generation, machine.facts.is_pinned) == ("old", 2, False)


def test_a_download_that_outlasts_the_lock_fails(machine: Machine, site: Path, lock: ExitStack) -> None:
    """The end of the lock deletes the copies, and tar reports that like a file that the site has changed."""

    class Sleeping(io.BytesIO):
        def flush(self) -> None:
            lock.close()
            wait_until(lambda: not (site.parent / "STATE/download").exists(), "the copies are deleted")

    write(site.parent, {f"STATE/download/media/{name}": "x" * 500_000 for name in "abc"})
    write(site, {"releases/new/run": '#!/bin/sh\nexec "$@"'})
    (site / "releases/new/run").chmod(0o755)
    machine.download(io.BytesIO(), "send_copies", "new")
    with pytest.raises(Unreachable, match="The connection was lost for a while"):
        machine.download(Sleeping(), "send_copies", "new")


def test_each_lock_installs_the_program_for_the_files(machine: Machine, site: Path, lock: ExitStack) -> None:
    program = site.parent / "DEPLOY/site-files.pyz"
    machine.change_files("true")
    assert program.stat().st_mode & 0o777 == 0o644  # the site's user runs it
    lock.close()
    program.unlink()  # as a reboot does
    machine.lock("another token", "someone", lock)
    machine.change_files("test", "-e", str(program))


def test_a_name_of_a_zone_that_is_not_installed_yet(site: Path, machine: Machine) -> None:
    require_program("systemd-analyze")
    write(site.parent, {"ZONES/tzdata.zi": "L Asia/Tokyo Old/Edo\n"})
    known, unknown = machine.ask("explain_times", "2099-01-01 09:00 Old/Edo", "09:00 Old/Kyoto").splitlines()
    assert "2099-01-01 00:00:00 UTC" in known
    assert unknown.split()[-1] == "invalid"


@pytest.mark.parametrize(
    ("wanted", "is_missing"),
    [("curl libmagic1 libmagic1t64", False), ("curl removed", True), ("old-name", True), ("libmagic", True)],
)
def test_apt_runs_only_for_a_missing_package(machine: Machine, site: Path, wanted: str, is_missing: bool) -> None:
    require_program("dpkg-query")
    root = site.parent
    packages = [
        "Package: curl\nStatus: install ok installed",
        "Package: libmagic1t64\nStatus: install ok installed\nProvides: other, libmagic1 (= 1:5.46-5)",
        "Package: removed\nStatus: deinstall ok config-files\nProvides: old-name",
    ]
    status = "".join(f"{each}\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: a\n\n" for each in packages)
    stubs = f"export DPKG_ADMINDIR={root}; update_package_lists() {{ echo apt; }}; quietly() {{ :; }}; "
    stubs += "sync_system() { :; }"
    write(root, {"status": status})
    module.SCRIPT += stubs
    assert ("apt" in machine.ask("install_packages", *wanted.split())) == is_missing


def test_the_node_gives_its_status_only_for_its_own_settings(machine: Machine, site: Path) -> None:
    """A function stands in for curl. tests/cluster/raft/test_status_socket.py has the real answer."""
    root = site.parent
    stubs = 'curl() { cat "$RUN/answer"; }; run() { echo "$4"; }'
    module.SCRIPT += stubs
    write(root, {"RUN/answer": "the node"})
    write(site / "releases", {"old/fingerprint": "a", "new/fingerprint": "a", "changed/fingerprint": "b"})
    (root / "RUN/started").symlink_to(site / "releases/old")
    assert machine.ask("status", "new") == "litefs_status"
    unix_socket.listen(root / "RUN/status.socket").close()
    assert machine.ask("status", "new") == "the node"
    assert machine.ask("status", "changed") == "litefs_status"
    write(root, {"CONFIG/next_secret": ""})
    assert machine.ask("status", "new") == "litefs_status"
    (root / "CONFIG/next_secret").unlink()
    (root / "RUN/answer").unlink()
    assert machine.ask("status", "new") == "litefs_status"


def test_the_result_of_the_trial_ends_with_the_lock(machine: Machine, site: Path, lock: ExitStack) -> None:
    require_program("/usr/bin/python3")
    machine.change("switch_migrated", "new", "old", "2")
    marker = site.parent / "DEPLOY/migrated"
    assert marker.read_text() == (site / "generation").read_text() == "2\n"
    lock.close()
    wait_until(lambda: not marker.exists(), "the marker is removed")


def test_the_facts_of_other_sites_have_no_secrets(machine: Machine, site: Path) -> None:
    module.SCRIPT = module.SCRIPT.replace(f"CONFIG={site.parent}/CONFIG", f"CONFIG={site.parent}/CONFIGS/litefs-$1")
    files = {"domains": "shop.test www.shop.test", "port": "20206", "secrets": "NODE=a\nSECRET_KEY=k", "off": ""}
    write(site.parent / "CONFIGS/litefs-shop", files | {"environment": "# 1\nexport TOKEN=t"})
    write(site.parent / "CONFIGS/litefs-machine", {"version": "1"})
    ((name, shop),) = facts(machine).neighbours.items()
    assert (name, shop.node, shop.domain, shop.port, shop.is_off) == ("shop", "a", "shop.test", 20206, True)
    assert (shop.secret_key, shop.environment.variables, machine.facts.node) == ("", {}, "")


def test_a_link_of_the_site_adds_no_fact(machine: Machine, site: Path) -> None:
    (site.parent / "RUN").mkdir()
    (site.parent / "RUN/started").symlink_to("a\nnext_secret=x")
    assert facts(machine).next_secret == ""


def test_the_shared_files_of_a_later_version_stay(machine: Machine, site: Path) -> None:
    file = write(site.parent / "SHARED", {"version": "2", "script": "later"}) / "script"
    machine.change("exclusively", "update_shared", "-", str(file), data=b"own")
    assert file.read_text() == "later"
    write(file.parent, {"version": "1"})
    machine.change("exclusively", "update_shared", "-", str(file), data=b"own")
    assert file.read_text() == "own\n"


@pytest.mark.parametrize(
    ("name", "present", "is_replaced"), [("site", 1, True), ("site", 2, False), ("shop", 0, True), ("shop", 1, False)]
)
def test_the_shared_caddyfile(machine: Machine, site: Path, name: str, present: int, is_replaced: bool) -> None:
    own = render(None, "shared.Caddyfile", {})
    files = [f"web1/{name}Caddyfile" for name in ("", "options.", "proxies.", "routes.", "public.")]
    write(site / "releases/a", {"shared.Caddyfile": own, **dict.fromkeys(files, "new")})
    caddy = write(site.parent / "caddy", {"Caddyfile": f"# Written by litefs_deploy, version {present} of"})
    module.SCRIPT += f'choose_site {name}; node_name() {{ echo web1; }}; write() {{ cat > "$1"; }}'
    machine.change("place_caddyfiles", "a", str(caddy), str(site / "marker"))
    assert ((caddy / "Caddyfile").read_text() == own) == is_replaced


@pytest.mark.parametrize("has_neighbour", [True, False])
def test_a_refused_reload_does_not_stop_the_other_sites(machine: Machine, site: Path, has_neighbour: bool) -> None:
    loaded = {"Caddyfile": "shared\n", "nodes.Caddyfile": "old\n"}
    loaded |= {"nodes-shop.Caddyfile": "shop\n"} if has_neighbour else {}
    caddy = write(site.parent / "caddy", loaded)
    module.SCRIPT = module.SCRIPT.replace("/etc/caddy", str(caddy)).replace("-S /var/lib/caddy/admin.socket", "-e /")
    module.SCRIPT += f"""
        delaying_visitors() {{ "$@"; }}; journalctl() {{ :; }}; write() {{ cat > "$1"; }}
        systemctl() {{ echo "$1" >> {site}/calls; [ "$1" != reload ] || ! grep -qr wrong {caddy}; }}
    """
    write(site.parent, {"CONFIG/caddy_changed": ""})
    machine.change("exclusively", "reload_caddy")
    write(site.parent, {"CONFIG/caddy_changed": "", "caddy/nodes.Caddyfile": "new", "caddy/public.Caddyfile": "wrong"})
    with pytest.raises(DeployError, match="Caddy has refused") if has_neighbour else ExitStack():
        machine.change("exclusively", "reload_caddy")
    assert ("restart" in (site / "calls").read_text(), read(caddy) == loaded) == (not has_neighbour, has_neighbour)


def test_outdated_needs_set_no_limits(machine: Machine, site: Path) -> None:
    write(site.parent / "CONFIGS", {"litefs-shop/domains": "", "litefs-shop/need": "5", "litefs-blog/domains": ""})
    module.SCRIPT += f'systemctl() {{ [ "$1" = revert ] || echo "$@" >> {site}/calls; }}'
    for needs, limit in (("shop=5", 1), ("blog=0 shop=5", 2)):
        machine.change("exclusively", "limit_slices", needs, f"a.slice=5,{limit}")
    assert re.findall(r"a.slice MemoryMin=5 MemoryMax=(\d+)", (site / "calls").read_text()) == ["2"]


def test_the_requests_between_two_times(machine: Machine, site: Path) -> None:
    def seconds(*limits: str) -> list[float]:
        return [json.loads(line)["ts"] - 1800000000 for line in machine.ask("recent_requests", *limits).splitlines()]

    lines = [f'{{"level":"info","ts":{1800000000 + second}.5,"a":1}}\n' for second in range(6)]
    write(site, {"a-2027-01-15-size.log": "".join(lines[:3]), "a.log": "".join(lines[3:]), "ab.log": lines[5]})
    module.SCRIPT += f'REQUEST_LOG={site}/a.log; as_caddy() {{ "$@"; }}'
    assert seconds("0", "", "4") == [2.5, 3.5, 4.5, 5.5]
    assert seconds("1800000001", "1800000004.499999", "9") == [1.5, 2.5, 3.5]
    assert seconds("0", "1800000001.500999", "1") == [1.5]


def test_a_call_reads_its_script_in_large_parts(machine: Machine) -> None:
    counts = machine.ask("eval", "grep syscr /proc/$$/io # é")
    assert int(counts.split()[1]) < 2000


def test_the_release_checks_its_own_workers(machine: Machine, site: Path) -> None:
    require_program("/usr/bin/python3")
    release = write(site / "releases/new", {"release.json": '{"workers": []}'})
    (release / own_package.WHEEL_NAME).write_bytes(own_package.make_wheel())
    (site.parent / "RUN").mkdir()
    assert machine.ask("check_workers", "new") == "[]"


def test_the_facts_after_a_change(machine: Machine, site: Path) -> None:
    require_program("/usr/bin/python3")
    for id in ("new", "old", "next", "half"):
        write(site / "releases" / id, {"installed": "", "format": "9", "fingerprint": id})
    (site / "releases/half/installed").unlink()
    (site / "releases/new/format").unlink()
    (site.parent / "RUN").mkdir()
    (site.parent / "RUN/started").symlink_to(site / "releases/old")
    machine.change_and_read_facts("switch", "next", "new", "2")
    found = machine.facts
    assert found.releases == ["new", "next", "old"]
    assert (found.current, found.previous, found.generation) == ("next", "new", 2)
    assert (found.formats, found.started, found.fingerprint) == ({"next": 9, "new": 0, "old": 9}, "old", "old")
    with pytest.raises(DeployError):
        machine.change_and_read_facts("eval", "false; true")


@pytest.mark.parametrize(("entry", "word"), [("web1.test", "web1.test"), ("[web1.test]:2222", "'[web1.test]:2222'")])
def test_a_changed_host_key_is_named_as_in_known_hosts(entry: str, word: str) -> None:
    machine = Machine("web1", "root@web1.test", is_witness=False)
    machine.resolved_address = "192.0.2.1"
    text = (
        "@    WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!     @\n"
        f"Host key for {entry} has changed and you have requested strict checking."
    )
    assert f'"ssh-keygen -R {word}"' in str(machine._as_ssh_error(text))


def test_a_status_that_is_no_object(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine("web1", "root@web1.test", is_witness=False)
    machine.facts = Facts(current="new")
    monkeypatch.setattr(machine, "call", lambda *words, may_fail: "42")
    assert machine.read_status().problems[0].message == "litefs_status fails on web1."


def test_the_status_of_a_node_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine("web1", "root@web1.test", is_witness=False)
    machine.facts = Facts(current="new")
    node = '{"name": "web1", "answers": false, "role": null, "candidate": null, "lag": null, "in_sync": null}'
    monkeypatch.setattr(machine, "call", lambda *words, may_fail: f'{{"nodes": [{node}], "lease": null}}')
    (found,) = machine.read_status().nodes
    assert (found.name, found.candidate) == ("web1", None)
