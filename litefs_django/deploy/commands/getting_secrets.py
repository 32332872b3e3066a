"""`secret-key` and `get-secrets`, which read the secrets that the machines have. They take no lock."""

import os

from litefs_django.deploy.commands.deployment import Deployment
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.deployed_secrets import read_keys
from litefs_django.deploy.machines.preflight import connect_to_deployed
from litefs_django.deploy.packing.environment_file import create_environment_file
from litefs_django.deploy.records.files import VARIABLE_PREFIX
from litefs_django.deploy.rollout.dns_setup import read_configs


def print_secret_key(deployment: Deployment, /, **options: object) -> None:
    machine = connect_to_deployed(deployment.cluster)[0]
    deployment.console.note(read_keys(machine.ask, machine.facts.current)[0])


def get_secrets(deployment: Deployment, /, **options: object) -> None:
    """Write the environment file again, with the variables of the site and of the DNS provider."""
    cluster = deployment.cluster
    console = deployment.console
    path = deployment.environment_path
    if os.path.lexists(path):
        raise DeployError(f"{path} exists, and this command overwrites no file. Move it away first.")
    machines = connect_to_deployed(cluster)
    cluster.machines = machines
    variables = dict(cluster.environment.variables)
    if configs := read_configs(cluster):
        variables |= {f"{VARIABLE_PREFIX}{name.upper()}": value for name, value in configs[0].options.items()}
    elif cluster.deploy.dns:
        console.note("Warning: no machine that answers has the variables of the DNS provider.")
    if not cluster.has_majority(machines):
        console.note("Warning: most machines do not answer. The others may have missed a deploy with newer values.")
    if not variables:
        console.note(f"The site has no variables, so {path.name} was not written.")
        return
    create_environment_file(path, variables, deployment.project, console.note)
    console.note(f"Wrote {path} with the site's variables: {', '.join(variables)}")
