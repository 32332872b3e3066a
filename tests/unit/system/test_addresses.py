import pytest

from litefs_django.system.addresses import PublicAddressError, keep_private


@pytest.mark.parametrize(
    "address",
    ["8.8.8.8", "172.32.0.1", "100.128.0.1", "192.169.0.1", "203.0.113.7", "2001:4860:4860::8888", "::ffff:8.8.8.8"],
)
def test_public_address(address: str) -> None:
    with pytest.raises(PublicAddressError, match=f"{address} is a public address"):
        keep_private([address])


@pytest.mark.parametrize(
    "address",
    [
        *("10.1.2.3", "172.16.0.1", "172.31.255.255", "192.168.1.1", "127.0.0.1", "169.254.1.1", "100.64.0.1"),
        *("100.127.255.255", "198.19.0.1", "240.0.0.1", "0.0.0.0", "fd00::1", "fe80::1%eth0", "::1", "::ffff:10.0.0.1"),
    ],
)
def test_private_address(address: str) -> None:
    assert keep_private(["203.0.113.7", address]) == [address]
