"""A stand-in on loopback for the metadata services of AWS, GCP and Azure, which insists on their headers."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

AWS_NOTICE = '{"action": "terminate", "time": "2017-09-18T08:22:00Z"}'


class MetadataServer(HTTPServer):
    """Serves `notice` at each provider's path, or a 404 while it is None. Use it as a context manager."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.notice: str | None = None
        self.token: str | None = "first"
        """The valid IMDSv2 token, or None to offer only IMDSv1."""
        self.num_tokens = self.num_replies = 0
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class _Handler(BaseHTTPRequestHandler):
    server: MetadataServer  # pyright: ignore[reportIncompatibleVariableOverride]

    def do_PUT(self) -> None:
        self.server.num_tokens += 1
        is_valid = 1 <= int(self.headers.get("X-aws-ec2-metadata-token-ttl-seconds", 0)) <= 21600
        self.reply(self.server.token if self.path == "/latest/api/token" else None, 200 if is_valid else 400)

    def do_GET(self) -> None:
        notice, header = self.server.notice, self.headers.get
        if self.path == "/latest/meta-data/spot/instance-action":
            self.reply(notice, 200 if header("X-aws-ec2-metadata-token") == self.server.token else 401)
        elif self.path == "/computeMetadata/v1/instance/preempted":
            self.reply(notice, 200 if header("Metadata-Flavor") == "Google" else 403)
        elif self.path == "/metadata/scheduledevents?api-version=2020-07-01":
            self.reply(notice, 200 if header("Metadata") == "true" else 400)
        elif self.path == "/metadata/instance/compute/name?api-version=2021-02-01&format=text":
            self.reply("WestNO_1", 200 if header("Metadata") == "true" else 400)
        else:
            self.reply(notice if self.path == "/notice?host=a" else None, 200)

    def reply(self, text: str | None, status: int) -> None:
        self.server.num_replies += 1
        self.send_response(404 if text is None and status == 200 else status)
        self.end_headers()
        self.wfile.write(("<html>Not Found</html>" if text is None else text).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass
