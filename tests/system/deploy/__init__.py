import pytest

for name in ("balancer", "dns", "guestbook", "refusals", "updates"):
    pytest.register_assert_rewrite(f"{__name__}.{name}")
