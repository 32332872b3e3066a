"""Translate errors of the backup's storage.

The library raises the same exception for most of them. Its text contains the ids that this module looks for.
"""

from typing import NamedTuple

from litefs_django.backup.status_file import NOT_DELETED

# A status page has room for this many characters of an unknown error.
_MAX_LENGTH = 500

_CREDENTIALS = (
    "Correct AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment of litefs_run, and restart it on each node."
)
_CERTIFICATE = (
    "If a proxy replaces certificates, set SSL_CERT_FILE in the environment of litefs_run to a file with the proxy's "
    "authority, and restart it on each node."
)
_NO_CREDENTIALS = _CREDENTIALS.replace("Correct", "Set")
ENVIRONMENT_FIXES = (_CREDENTIALS, _NO_CREDENTIALS, _CERTIFICATE)
DELETION_HINT = (
    'Permit deleting (s3:DeleteObject). If the credentials must not delete, set LITEFS["BACKUP_KEEP"] to None, and let '
    "the bucket expire old files."
)
_CONNECTION = "Check the URL, and that a firewall or proxy lets this machine connect."

# S3's error codes, names of Rust's errors (rustls, std::io), and the path at which a cloud provides credentials.
_KNOWN = {
    "InvalidAccessKeyId": ("the access key is unknown", _CREDENTIALS),
    "SignatureDoesNotMatch": ("the secret key is wrong", _CREDENTIALS),
    "ExpiredToken": ("the credentials have expired", _CREDENTIALS),
    "latest/api/token": ("there are no credentials", _NO_CREDENTIALS),
    NOT_DELETED: ("expired files cannot be deleted", DELETION_HINT),
    "AccessDenied": (
        "access denied",
        "Allow this user to list the bucket, and to read, write and delete its files (s3:ListBucket, s3:GetObject, "
        "s3:PutObject, s3:AbortMultipartUpload, s3:DeleteObject).",
    ),
    "NoSuchBucket": ("the bucket does not exist", "Create it, or correct the URL."),
    "RequestTimeTooSkewed": (
        "this machine's clock differs from the storage's by more than 15 minutes",
        "Synchronise this machine's clock (NTP).",
    ),
    "UnknownIssuer": ("the authority of the server's certificate is unknown", _CERTIFICATE),
    "InvalidCertificate": ("the server's certificate is not valid", _CERTIFICATE),
    "ConnectionRefused": ("connection refused", _CONNECTION),
    "error sending request": ("cannot connect", _CONNECTION),
}


class Explanation(NamedTuple):
    reason: str
    fix: str


def explain(error: str) -> Explanation:
    """Return the reason for an error of the storage, and its fix; for an unknown one its text, and "".

    `error` is obstore's own text, or that of a BackupError, which has only what `bucket._reason` keeps.
    """
    for name, (reason, fix) in _KNOWN.items():  # the first is the most specific
        if name in error:
            return Explanation(reason, fix)
    text = " ".join(error.partition("\n\nDebug source")[0].split())
    return Explanation(text[:_MAX_LENGTH].rstrip("."), "")
