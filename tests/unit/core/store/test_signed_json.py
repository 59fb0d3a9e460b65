"""The objects of earlier releases still verify, although new ones are signed with a derived key."""

import pytest

from outlast.core.store.signed_json import SignatureError, sign, verify

SIGNED_BY_0_5_0 = b"68c07ecfbd34da573d6fe915bfab68c5351f08d70a1b758d4ec8ba8c0a8be90b\n[1]"


def test_both_kinds_of_signature_verify_with_their_token_only() -> None:
    signed = sign("token", "name", [1])
    assert signed != SIGNED_BY_0_5_0
    for data in (signed, SIGNED_BY_0_5_0):
        assert verify("token", "name", data) == [1]
        with pytest.raises(SignatureError):
            verify("another token", "name", data)
