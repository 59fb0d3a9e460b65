"""What the console and the logs show of the ranks' output."""

import copy
import logging
import os
from pathlib import Path

import pytest

from outlast.launch.replicas.replica_process import ProcessOutput
from outlast.utils.messages.startup_notices import NoticeAnnouncer, NoticeDeduplicator, StartupNotice


@pytest.mark.parametrize(("unfinished", "kept"), [("", []), ("loading", ["loading"]), ("\r 50%|# | 1/2 [00:01]", [])])
def test_a_notice_is_shown_once_whatever_its_wording(tmp_path: Path, unfinished: str, kept: list[str]) -> None:
    console, notices = list[str](), NoticeDeduplicator()
    for name in ("g0", "g1"):
        output = ProcessOutput(name, tmp_path / name, console.append, [], notices)
        read_end, write_end = os.pipe()
        output.attach(read_end)
        with os.fdopen(write_end, "w") as stream:
            print(unfinished, end="", file=stream, flush=True)
            logger = logging.Logger(name)
            logger.addFilter(NoticeAnnouncer(write_end))
            logger.addHandler(logging.StreamHandler(stream))
            logger.info(StartupNotice("idle_groups", "any words"))
            logger.info("warning: a step has failed")
        output.finish()
        assert output.log.read_text().splitlines() == [*kept, "any words", "warning: a step has failed"]
    assert [line for line in console if "loading" not in line] == [
        "[g0] any words",
        "[g0] warning: a step has failed",
        "[g1] warning: a step has failed",
    ]


def test_a_log_handler_can_copy_a_notice() -> None:
    notice = copy.deepcopy(StartupNotice("idle_groups", "any words"))
    assert (notice, notice.code) == ("any words", "idle_groups")
