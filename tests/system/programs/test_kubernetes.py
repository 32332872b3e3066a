"""The manifest of docs/howto/containers.md, with a real API server of Kubernetes."""

import os
from pathlib import Path

import pytest

from tests.support.machine import ROOT, conda_package
from tests.support.requirements import require
from tests.system.deploy.machines import run

_API_SERVER = """
ip link set lo up
trap 'kill -9 $(jobs -p)' EXIT
openssl genrsa -out key 2048
echo test,test,1,system:masters > tokens
etcd --data-dir etcd &> etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --bind-address 127.0.0.1 \\
    --advertise-address 127.0.0.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 \\
    --allow-privileged --token-auth-file tokens --service-account-issuer test --service-account-key-file key \\
    --service-account-signing-key-file key &> server.log &
ask() {
    kubectl --kubeconfig /dev/null --cache-dir cache --server https://127.0.0.1:6443 --token test \\
        --certificate-authority apiserver.crt "$@"
}
until ask get namespace default &> /dev/null || ((SECONDS > 120)); do sleep 1; done
ask apply --dry-run=server --validate=strict --filename "$0"
"""


@pytest.mark.exhaustive
def test_kubernetes_accepts_the_manifest(tmp_path: Path) -> None:
    require("only root can make a network namespace" if os.geteuid() else None)
    programs = ":".join(str(conda_package(each)) for each in ("etcd", "kubernetes-client", "kubernetes-server"))
    manifest = ROOT / "docs/howto/containers/kubernetes.yaml"
    output = run("unshare", "--net", "bash", "-ec", f"PATH={programs}:$PATH{_API_SERVER}", manifest, cwd=tmp_path)
    assert output.count("created (server dry run)") == 4
