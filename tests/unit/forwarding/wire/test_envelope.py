import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from litefs_django.forwarding.wire.envelope import ENVELOPE, ChangedInTransit, seal, unseal
from litefs_django.forwarding.wire.headers import Headers
from litefs_django.forwarding.wire.signing import SignatureError, SignedParts, Signer

SECRET = "a secret of the cluster that is long enough"
SIGNER = Signer([SECRET])
HOP = "payload.signature"
# gunicorn counts the name, too.
LONGEST_FIELD = 8190

BROWSER = [
    ("accept", "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8"),
    ("accept-encoding", "gzip, deflate, br, zstd"),
    ("cookie", "csrftoken=HNZ5bJ5bTtE5xPT0kHIUPpc0n1nZcVxd; sessionid=gvdmgrbv4vf5gx5cbqv6z8sqtx4fkwp0"),
    ("sec-ch-ua", '"Chromium";v="140", "Not=A?Brand";v="24", "Google Chrome";v="140"'),
    ("user-agent", "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0"),
]

texts = st.text(max_size=30)
requests = st.builds(
    SignedParts,
    method=st.just("POST"),
    target=texts,
    host=texts,
    headers=st.lists(st.tuples(texts, texts), max_size=4),
    variables=st.dictionaries(texts, texts, max_size=4),
)


def parts(headers: Headers) -> SignedParts:
    return SignedParts(method="POST", target="/a%2Fb?c", host="www.example.com", headers=headers)


def opened(value: str, hop: str = HOP, signer: Signer = SIGNER, headers: Headers = BROWSER) -> SignedParts:
    return unseal(signer, hop, value, parts(headers))


def sealed(parts: SignedParts, joint: str = ",") -> str:
    """Return the header as a server shows it to an application."""
    return joint.join(value for _, value in seal(SIGNER, HOP, parts))


@pytest.mark.parametrize("joint", [",", ", "])
@given(requests)
@example(parts([("x-long", "x" * 100_000)]))
def test_round_trip(joint: str, parts: SignedParts) -> None:
    headers = seal(SIGNER, HOP, parts, is_whole=True)
    assert all(len(f"{name}: {value}\r\n") <= LONGEST_FIELD for name, value in headers)
    assert {name for name, _ in headers} == {ENVELOPE}
    assert opened(joint.join(value for _, value in headers)) == parts
    assert unseal(SIGNER, HOP, sealed(parts, joint), parts) == parts


@pytest.mark.parametrize("value", ["a=b", "a=" + "b" * 99, "a=" + "b" * 99 + ";", "a=" + "\xe4" * 99])
def test_appended(value: str) -> None:
    """What is appended to a header has no effect."""
    sent = sealed(parts([("cookie", value)]))
    for joint in ("; ", ", "):
        assert opened(sent, headers=[("cookie", f"{value}{joint}c=d")]).headers == [("cookie", value)]


def test_changed_value() -> None:
    value = "a=" + "b" * 99
    sent = sealed(parts([("cookie", value)]))
    for changed in ("", value[:-1], value[::-1], f"c=d; {value}"):
        with pytest.raises(ChangedInTransit):
            opened(sent, headers=[("cookie", changed)])
    ((_, whole),) = seal(SIGNER, HOP, parts([("cookie", value)]), is_whole=True)
    assert opened(whole, headers=[]).headers == [("cookie", value)]


def test_changed_target() -> None:
    sent, received = (
        SignedParts(method="GET", target="/?" + value * 99, host="x", headers=[]) for value in ("%7e", "~")
    )
    with pytest.raises(ChangedInTransit):
        unseal(SIGNER, HOP, sealed(sent), received)
    assert unseal(SIGNER, HOP, sealed(sent), sent) == sent


def test_length() -> None:
    """Servers limit the length of all headers. Tokens of single sign-on can have 12 KB, and paths as well."""
    long = SignedParts(
        method="GET", target="/?" + "x" * 9999, host="x", headers=[*BROWSER, ("authorization", "x" * 9999)]
    )
    assert len(sealed(long)) < 1000


def test_length_does_not_depend_on_repetitions() -> None:
    """Otherwise a website could find out a token by its links to this one (CRIME)."""
    session = "sessionid=gvdmgrbv4vf5gx5c"
    lengths = {
        len(sealed(parts([("cookie", session), ("referer", f"/?{guess}")]))) for guess in (session, session[::-1])
    }
    assert len(lengths) == 1


def test_contents_are_hidden() -> None:
    values = {sealed(parts([("cookie", "a=b")])), seal(SIGNER, "other", parts([("cookie", "a=b")]))[0][1]}
    assert len({value[:6] for value in values}) == 2


@given(st.integers(0, 500), st.integers(1, 127))
def test_changed_byte(position: int, change: int) -> None:
    value = sealed(parts(BROWSER))
    position %= len(value)
    with pytest.raises(SignatureError):
        opened(value[:position] + chr(ord(value[position]) ^ change) + value[position + 1 :])


@given(st.text(max_size=200))
@example("")
@example(".")
def test_random_text(value: str) -> None:
    with pytest.raises(SignatureError):
        opened(value)


def test_other_signature_and_secret() -> None:
    value = sealed(parts(BROWSER))
    for signer, hop in ((SIGNER, "other"), (Signer(["another secret that is just as long as that one"]), HOP)):
        with pytest.raises(SignatureError):
            opened(value, hop, signer)
    assert opened(value, signer=Signer(["the next secret of the cluster, as long", SECRET])) == parts(BROWSER)
