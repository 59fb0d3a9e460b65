"""The key with which the processes of a job recognize each other, and the TLS certificates that follow from it.

Every holder of the job's token derives the same key pair, so users create and distribute no certificate.
"""

import hashlib
import hmac
import os
import secrets
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from typing import Any

from outlast.core.network.tls_socket import TLSSocket

SERVER_NAME = "outlast"
"""The host name in every certificate. The key identifies a peer, and its address doesn't."""
_AUTHORITY_NAME = "outlast job"


@dataclass(frozen=True)
class JobKey:
    """The secret from which everything that a job shows on the network is derived."""

    secret: bytes = field(repr=False)

    @staticmethod
    @cache
    def from_token(token: str) -> "JobKey":
        """Derive the key from a token.

        Anybody who connects sees the public key, and can test guesses of the token against it. scrypt makes each guess
        cost 32 MiB and about a tenth of a second. No faster hash of the token may be sent to another host.
        """
        secret = hashlib.scrypt(os.fsencode(token), salt=b"outlast job key", n=1 << 15, r=8, p=1, maxmem=64 << 20)
        return JobKey(secret)

    @staticmethod
    def generate() -> "JobKey":
        """Return a random key."""
        return JobKey(secrets.token_bytes(16))

    def derive(self, purpose: str) -> bytes:
        """Return 32 bytes that reveal neither the key nor the bytes for another purpose."""
        return hmac.digest(self.secret, purpose.encode(), "sha256")

    @property
    def authority_pem(self) -> bytes:
        """The root certificate, which is the only one that a process of the job trusts."""
        return _issue(self).authority

    @property
    def certificate_pem(self) -> bytes:
        """The certificate that a process presents, as a client or as a server."""
        return _issue(self).certificate

    @property
    def private_key_pem(self) -> bytes:
        """The private key of both certificates. It must never be written to a file or to the store."""
        return _issue(self).private_key

    def server_context(self) -> ssl.SSLContext:
        """Return a new TLS 1.3 context that admits only clients with this key."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0  # no client resumes a session
        return context

    def client_context(self) -> ssl.SSLContext:
        """Return a new TLS 1.3 context that accepts only servers with this key, under the name `SERVER_NAME`."""
        return self._context(ssl.PROTOCOL_TLS_CLIENT)

    def check_peer(self, sock: ssl.SSLSocket) -> None:
        """Check that the other end of a completed handshake has this key, whichever authorities the context trusts.

        Raises:
            ssl.SSLCertVerificationError: It has presented another public key, or none.
        """
        if _public_key_in(sock.getpeercert(binary_form=True) or b"") != _issue(self).public_key:
            raise ssl.SSLCertVerificationError("the peer's public key isn't the job's")

    def _context(self, protocol: int) -> ssl.SSLContext:
        """Return a context of the standard library's own class.

        `truststore` and `pip-system-certs` replace `ssl.SSLContext` by a subclass that also trusts the system's
        authorities, and makes one handshake at a time. The original's setters then recurse, so its base's are used.
        """
        standard: Any = next(each for each in ssl.SSLContext.__mro__ if each.__module__ == "ssl")
        context = standard(protocol)
        context.sslsocket_class = TLSSocket
        standard.__base__.minimum_version.__set__(context, ssl.TLSVersion.TLSv1_3)
        standard.__base__.verify_mode.__set__(context, ssl.CERT_REQUIRED)
        # OpenSSL 3.5's default key exchange is post-quantum, and needs full packets. On a path that drops those, a
        # caller would never get as far as the check from which it learns to use small ones.
        context.set_ecdh_curve("prime256v1")
        context.load_verify_locations(cadata=self.authority_pem.decode())
        with _as_path(self.certificate_pem) as certificate, _as_path(self.private_key_pem) as private_key:
            context.load_cert_chain(certificate, private_key)
        return context


def job_key(token: str) -> str:
    """Return the key that identifies a job to the lighthouse. It grants access to quorums, but not to weights."""
    return JobKey.from_token(token).derive("lighthouse").hex() if token else ""


@dataclass(frozen=True)
class _Credentials:
    authority: bytes
    certificate: bytes
    public_key: bytes
    private_key: bytes = field(repr=False)


@cache
def _issue(key: JobKey) -> _Credentials:
    """Create the certificates and the private key, in PEM format.

    Signatures are randomized, so each process has other certificates. OpenSSL accepts a self-signed one only if it is
    bitwise the trusted one, which is why there are two. They never expire, so the hosts' clocks don't matter.
    """
    from cryptography import x509  # not at the top: many processes only need `JobKey.derive`
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    scalar = 1 + int.from_bytes(key.derive("private key")) // 2  # 255 bits are always below the curve's order
    private_key = ec.derive_private_key(scalar, ec.SECP256R1())  # grpcio doesn't support Ed25519

    def certify(subject: str, extension: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string(f"CN={_AUTHORITY_NAME}"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={subject}"),
            public_key=private_key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=datetime(1970, 1, 1),
            not_valid_after=datetime(9999, 12, 31, 23, 59, 59),
        )
        certificate = builder.add_extension(extension, critical=False).sign(private_key, hashes.SHA256())
        return certificate.public_bytes(serialization.Encoding.PEM)

    return _Credentials(
        authority=certify(_AUTHORITY_NAME, x509.BasicConstraints(ca=True, path_length=0)),
        certificate=certify(SERVER_NAME, x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)])),
        public_key=_encode_public_key(private_key.public_key()),
        private_key=private_key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
    )


def _encode_public_key(key: Any) -> bytes:
    """Return a public key in DER format. Before cryptography 41, equal keys don't compare as equal."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _public_key_in(certificate: bytes) -> bytes | None:
    """Return the encoded public key of a certificate in DER format, or None if it can't be read."""
    from cryptography import exceptions, x509

    try:
        return _encode_public_key(x509.load_der_x509_certificate(certificate).public_key())
    except (ValueError, x509.InvalidVersion, exceptions.UnsupportedAlgorithm):
        return None


@contextmanager
def _as_path(data: bytes) -> Iterator[str]:
    """Context manager for the path of a pipe that holds a little data. `ssl` loads a key only from a path."""
    read_end, write_end = os.pipe()
    try:
        with os.fdopen(write_end, "wb") as file:
            file.write(data)
        yield f"/dev/fd/{read_end}"
    finally:
        os.close(read_end)
