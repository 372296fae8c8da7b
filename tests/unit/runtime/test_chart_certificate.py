"""The chart's Job renews its own certificate with the operator's CA, and replaces no other."""

import runpy
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from quorate.runtime.tls.certificates import Authority, certificates_pem, key_pem, new_key
from tests.support.cluster.chart import CHART

LABELS = {"app.kubernetes.io/name": "quorate", "app.kubernetes.io/instance": "mq"}
SCRIPT = runpy.run_path(str(CHART / "files" / "write_secrets.py"))


def secrets_that_find(metadata):
    secrets = object.__new__(SCRIPT["Secrets"])
    secrets._labels = LABELS
    secrets._request = Mock(return_value={"metadata": metadata, "data": {"tls.crt": "b2xk"}})
    return secrets


@pytest.mark.parametrize("metadata", [{}, {"labels": {**LABELS, "app.kubernetes.io/instance": "other"}}])
def test_a_certificate_without_the_labels_of_the_release_is_unchanged(metadata):
    secrets = secrets_that_find(metadata)
    with pytest.raises(SystemExit, match=r"mq-quorate-tls.*tls\.existingSecret"):
        secrets.ensure("mq-quorate-tls", {}, "kubernetes.io/tls")
    assert [call.args[2] for call in secrets._request.call_args_list if call.args[0] == "PATCH"] == [{}]


def test_the_certificate_of_the_release_is_read():
    secrets = secrets_that_find({"labels": {**LABELS, "app.kubernetes.io/managed-by": "Helm"}})
    assert secrets.ensure("mq-quorate-tls", {}, "kubernetes.io/tls") == {"tls.crt": b"old"}
    assert [call.args[0] for call in secrets._request.call_args_list] == ["POST", "PATCH"]


def test_an_expired_authority_renews_nothing():
    old, secrets = Authority.create(10**12, 9), Mock()
    secrets.ensure.return_value = {"ca.crt": certificates_pem(old.certificate), "ca.key": key_pem(old.key)}
    with pytest.raises(SystemExit, match="the Secret mq-quorate-ca expired on 2001-09-18"):
        SCRIPT["renew_certificate"](secrets, "mq-quorate-tls", "mq-quorate-ca", ["a"], 825)
    secrets.patch.assert_not_called()


def test_an_authority_with_an_ed25519_key_signs():
    key = Ed25519PrivateKey.generate()
    issued = Authority(Authority.create(10**12, 9).certificate, key).issue("node", new_key(), ["a"], 10**12, 1)
    assert key.sign(issued.tbs_certificate_bytes) == issued.signature
