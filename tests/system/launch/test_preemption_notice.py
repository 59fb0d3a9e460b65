"""Preemption notices, against a mock on loopback. Always give a base URL: without one, the real service is asked.

The paths, headers and replies are those in the providers' documentation.
"""

import queue

from metadata_server import AWS_NOTICE, MetadataServer
from runs import eventually

from outlast.launch.preemption_notice import NoticeSource, poll_for_notice
from tests.unit.launch.test_preemption_notice import service as service


def test_errors_are_no_notice_and_are_reported_once(service: MetadataServer) -> None:
    lines, service.notice = queue.SimpleQueue[str](), "<html>a captive portal</html>"
    poll_for_notice(NoticeSource(f"aws={service.url}").ask, lines.put, lines.put)
    eventually(lambda: service.num_replies > 10, "many attempts")
    service.notice = AWS_NOTICE
    assert lines.get(timeout=30).startswith("warning: can't ask") and lines.get(timeout=30).startswith("terminate")
