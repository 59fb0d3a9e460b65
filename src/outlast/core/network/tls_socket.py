"""A TLS socket whose failure doesn't break the other connections of its thread.

OpenSSL keeps a queue of errors for each thread. Python leaves a system call's error there, such as a broken pipe, and
then raises it again for any connection that has to wait for data: https://github.com/python/cpython/issues/148594
"""

import ssl
from collections.abc import Callable
from functools import wraps
from typing import Any


def _clearing_errors(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(sock: ssl.SSLSocket, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(sock, *args, **kwargs)
        except ssl.SSLError:  # for which Python has cleared the queue
            raise
        except OSError:
            # Python has no function that only clears the queue, but it does so whenever it creates a session.
            sock.context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), sock.server_side, sock.server_hostname)
            raise

    return call


class TLSSocket(ssl.SSLSocket):
    """Clears OpenSSL's queue after a failure. The other methods for sending and receiving call these."""

    do_handshake = _clearing_errors(ssl.SSLSocket.do_handshake)
    read = _clearing_errors(ssl.SSLSocket.read)
    send = _clearing_errors(ssl.SSLSocket.send)
    unwrap = _clearing_errors(ssl.SSLSocket.unwrap)
    write = _clearing_errors(ssl.SSLSocket.write)
