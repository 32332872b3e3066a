"""Which site a command reaches, and with which secrets."""

from dataclasses import replace

import pytest

from litefs_django.deploy.machines.deployed_secrets import DeployedSecrets
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout


@pytest.mark.slow
def test_staging(checkout: Checkout) -> None:
    checkout.add({"shop/staging.py": "from .settings import *", ".env.production": "LIVE=1", ".env.staging": "TEST=1"})
    assert checkout.deploy(*FIRST).has_begun
    (checkout.machine / "calls").unlink()
    flush = ("manage", "flush", "--noinput")
    assert "runs with shop.staging, but" in checkout.deploy("--settings=shop.staging", *flush).refusal
    assert "runs with shop.staging, but" in checkout.deploy(*flush, DJANGO_SETTINGS_MODULE="shop.staging").refusal
    assert "before `manage`" in checkout.deploy(*flush, "--deployment=staging").refusal
    assert "before `manage`" in checkout.deploy(*flush, "--setting=shop.staging").refusal
    assert "Write --settings in full" in checkout.deploy("--setting=shop.staging", *flush).refusal
    refusal = checkout.deploy("--deployment=staging", *flush).refusal
    assert "There is no litefs_settings_staging.py" in refusal
    assert "This command had --deployment=staging." in refusal
    checkout.add({"litefs_settings_copy.py": (checkout.path / "litefs_settings.py").read_text()})
    assert 'shares LITEFS_DEPLOY["DOMAINS"] and' in checkout.deploy("--deployment=copy", *flush).refusal
    assert not (checkout.machine / "calls").exists()

    result = checkout.deploy(
        "staging.test", "staging@127.0.0.1", "--balancer", "--deployment=staging", "--dry-run", VERBOSE
    )
    assert result.stderr == "Site: staging.test (litefs_settings_staging.py)\n"
    assert result.file("environment (without the values)").split() == ["TEST"]
    checkout.add({"litefs_settings_staging.py": result.file("litefs_settings_staging.py")})
    assert checkout.deploy("--settings=shop.staging", *flush).stderr.startswith("Site: staging.test ")
    assert "root@" not in (checkout.machine / "calls").read_text()
    assert checkout.deploy(*flush).stderr.startswith("Site: site.test ")


@pytest.mark.slow
def test_staging_inherits_all_but_the_jobs(checkout: Checkout) -> None:
    assert checkout.deploy(*FIRST, "--backup=s3://bucket/live").has_begun
    keys = 'PACKAGES=["libmagic1"], BUILD=["make"], SCHEDULE={"clearsessions": "daily"}, DIRECTORIES=["logs"]'
    checkout.add({"litefs_settings.py": f"LITEFS_DEPLOY.update({keys})"})
    result = checkout.deploy(
        "staging.test", "staging@127.0.0.1", "--balancer", "--deployment=staging", "--dry-run", VERBOSE
    )
    text = result.file("litefs_settings_staging.py")
    for line in ('"PACKAGES": ["libmagic1"]', '"BUILD": ["make"]', '"SCHEDULE": {}', '"DIRECTORIES": ["logs"]'):
        assert line in text
    assert "bucket/live" not in text


@pytest.mark.exhaustive
def test_a_variable_names_another_deployment(checkout: Checkout) -> None:
    checkout.add({"shop/settings.py": 'STAGE = os.environ.get("SHOP_ENV")'})
    assert checkout.deploy(*FIRST).has_begun
    (checkout.machine / "calls").unlink()
    assert "SHOP_ENV=Staging does not select one" in checkout.deploy("manage", "flush", SHOP_ENV="Staging").refusal
    assert not (checkout.machine / "calls").exists()
    assert checkout.deploy("status", BRANCH="staging").stderr.startswith("Site: site.test ")
    assert checkout.deploy("status", "--deployment=production", SHOP_ENV="staging").stderr.startswith("Site: ")


@pytest.mark.exhaustive
def test_copy_of_a_deployment_that_does_not_load_here(checkout: Checkout) -> None:
    checkout.add({f"shop/{name}.py": "from .settings import *" for name in ("production", "staging")})
    assert checkout.deploy(*FIRST, "--backup=s3://bucket/live").has_begun
    checkout.add({"shop/production.py": "import only_for_production"})
    text = (checkout.path / "litefs_settings.py").read_text()
    checkout.add({"litefs_settings_staging.py": text.replace("production", "staging")})
    assert (
        'shares LITEFS_DEPLOY["DOMAINS"] and LITEFS["BACKUP"] with' in checkout.deploy("--deployment=staging").refusal
    )
    checkout.add({"litefs_settings_staging.py": 'LITEFS_DEPLOY["DOMAINS"] = ["staging.test"]\nLITEFS["BACKUP"] += "2"'})
    assert checkout.deploy("--deployment=staging").has_begun


@pytest.mark.exhaustive
def test_environment_file_that_lacks_secrets(checkout: Checkout) -> None:
    checkout.deploy(*FIRST)
    (checkout.path / ".env.production").unlink()
    checkout.add({"litefs_settings.py": 'API_KEY = os.environ["API_KEY"]'})
    checkout.pretend_deployed("export API_KEY=hunter2\nexport SECRET_KEY=hunter2")
    names = checkout.deploy("--dry-run", VERBOSE).file("environment (without the values)")
    assert names.split() == ["API_KEY", "SECRET_KEY"]

    checkout.add({".env.production": "API_KEY=new"})
    result = checkout.deploy("--noinput")
    assert result.refusal.startswith(".env.production may be an old file. It would remove SECRET_KEY.")
    assert "changes these variables: API_KEY, SECRET_KEY" in result.stdout
    assert "hunter2" not in result.stdout + result.stderr
    assert checkout.deploy(answers="y\n").has_begun
    assert checkout.deploy("--noinput", "--replace-secrets").has_begun


@pytest.mark.slow
def test_a_copy_of_the_generated_key_is_no_change(checkout: Checkout) -> None:
    checkout.deploy(*FIRST)
    (checkout.path / ".env.production").write_text("SECRET_KEY=k\nAPI_KEY=new")
    checkout.pretend_deployed()
    result = checkout.deploy("--noinput")
    assert result.has_begun, result.refusal
    assert "changes these variables: API_KEY\n" in result.stdout


@pytest.mark.exhaustive
def test_new_key_while_this_computer_has_its_own(checkout: Checkout) -> None:
    """Like load_dotenv(override=True)."""
    checkout.deploy(*FIRST)
    checkout.add({"shop/settings.py": 'if os.path.exists(".env"): os.environ["SECRET_KEY"] = open(".env").read()'})
    checkout.add({".env": "local"})
    (checkout.path / ".env.production").write_text("SECRET_KEY=other")
    checkout.pretend_deployed("export SECRET_KEY=live")
    refusal = checkout.deploy("--noinput").refusal
    assert "It would change SECRET_KEY" in refusal
    assert "breaks signed links to uploads" in refusal


@pytest.mark.slow
def test_empty_key(checkout: Checkout) -> None:
    checkout.add({".env.production": "SECRET_KEY=", "shop/settings.py": "SILENCED_SYSTEM_CHECKS = []"})
    assert checkout.deploy(*FIRST).refusal.startswith("SECRET_KEY is empty.")


@pytest.mark.parametrize(
    ("new", "losses"),
    [
        ({"A": "third", "B": "added"}, []),
        ({"A": "second", "KEY": "generated"}, []),
        ({}, ["remove A"]),
        ({"A": ""}, ["remove A"]),
        ({"A": "first"}, ["return A to an earlier value"]),
        ({"A": "second", "KEY": "own"}, ["change KEY"]),
    ],
)
def test_changes_that_need_approval(new: dict[str, str], losses: list[str]) -> None:
    deployed = DeployedSecrets({"A": "first"}, [], "generated")
    for _ in range(2):
        deployed = replace(deployed, variables={"A": "second"}, replaced=deployed.replace_by({"A": "second"}).replaced)
    assert [text.partition(",")[0] for text in deployed.losses(new, ["KEY"])] == losses


@pytest.mark.parametrize(
    ("old", "key", "is_changed"),
    [
        ({"KEY": "own"}, "own", False),
        ({"KEY": "own"}, "generated", True),
        ({"SECRET_KEY": "own"}, "own", False),
        ({"SECRET_KEY": "own"}, "generated", True),
        ({}, "", False),
    ],
)
def test_which_key_the_site_has_used(old: dict[str, str], key: str, is_changed: bool) -> None:
    losses = DeployedSecrets(old, [], "generated").losses(old | {"KEY": key}, ["KEY"])
    assert [text.partition(",")[0] for text in losses] == (["change KEY"] if is_changed else [])


@pytest.mark.exhaustive
def test_a_machine_with_the_name_of_a_file_in_the_release(checkout: Checkout) -> None:
    checkout.deploy(*FIRST)
    path = checkout.path / "litefs_settings.py"
    path.write_text(path.read_text().replace("web1", "site"))
    assert "Choose another name, like 'site1'." in checkout.deploy().refusal
    checkout.pretend_deployed()
    checkout.add({"../machine/facts": "NODE=site"})
    result = checkout.deploy("--dry-run")
    assert "Add a machine with another name" in result.stdout
    assert not result.refusal
