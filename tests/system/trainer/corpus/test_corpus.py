"""Tests of corpus preparation and validation, and of the deterministic sample order."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from outlast.trainer.config import Data
from outlast.trainer.corpus import Corpus, open_corpus, prepare
from outlast.trainer.corpus.sampler import Samples
from outlast.trainer.corpus.sequences import TokenWindows
from outlast.utils.files.atomic_fs import staging_dir
from tests.unit.trainer.corpus.test_corpus import END, flip_bit
from tests.unit.trainer.corpus.test_corpus import corpus_dir as corpus_dir
from tests.unit.trainer.corpus.test_corpus import text as text


def start_python(code: str, *args: object, **env: str) -> subprocess.Popen[str]:
    """Start a fresh Python process."""
    command = [sys.executable, "-c", code, *map(str, args)]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=os.environ | env, start_new_session=True
    )


def test_sample_order_is_identical_across_processes(corpus_dir: Path):
    code = """if True:
        import sys; from pathlib import Path
        from outlast.trainer.corpus import Corpus; from outlast.trainer.corpus.sampler import Samples
        from outlast.trainer.corpus.sequences import TokenWindows
        s = Samples([TokenWindows(Corpus(Path(sys.argv[1])), 3)], 5)
        print([s[i].tolist() for i in (40, 0, 3, 3, 1)])"""
    other, err = start_python(code, corpus_dir).communicate(timeout=300)
    samples = Samples([TokenWindows(Corpus(corpus_dir), 3)], 5)
    local = {i: samples[i].tolist() for i in (0, 1, 3, 40)}
    assert json.loads(other) == [local[i] for i in (40, 0, 3, 3, 1)]
    assert err == ""  # grain's jax warning is suppressed.


def test_jax_warning_is_suppressed_only_during_import():
    code = "import outlast.trainer.corpus.grain_shuffle; from absl import logging; logging.warning('a jax profiler')"
    assert "a jax profiler" in start_python(code).communicate(timeout=300)[1]


def test_a_tokenizer_is_trained_on_the_sources(text: Path, tmp_path: Path):
    (text / "long.py").write_text("".join(f"def name_{i % 7}(self):\n    return {i}  # é\n" for i in range(300)))
    m = prepare([text], tmp_path / "c", vocab_size=300)
    c = Corpus(tmp_path / "c")
    assert (m.vocab_size, m.end_of_text, int(c.tokens[-1])) == (300, 0, 0)
    s = "def other_1(self):\n        return 'ü'\n"
    assert c.decode(c.encode(s)) == s
    assert len(c.encode(s)) < 0.8 * len(s.encode())
    code = "import sys; from outlast.trainer.corpus import prepare; prepare([sys.argv[1]], sys.argv[2], vocab_size=300)"
    assert start_python(code, text, tmp_path / "again").wait(300) == 0
    assert Corpus(tmp_path / "again").tokenizer_hash == c.tokenizer_hash  # Training is deterministic across processes.
    assert prepare([text], tmp_path / "c", vocab_size=300) == m  # The existing corpus is kept.


DEFAULT = """
from outlast.trainer.config import Data
from outlast.trainer.corpus import open_corpus
print(open_corpus(Data()).hash)
"""


def test_concurrent_processes_prepare_one_default_corpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    both = [start_python(DEFAULT, OUTLAST_CACHE=str(tmp_path)) for _ in range(2)]
    outputs = [p.communicate(timeout=300) for p in both]
    assert [p.returncode for p in both] == [0, 0], outputs
    assert outputs[0][0] == outputs[1][0]
    assert len(os.listdir(tmp_path)) == 1  # no leftovers

    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path))
    c = open_corpus(Data())
    assert c.hash == outputs[0][0].strip()
    assert capsys.readouterr().err == ""  # The cached corpus is reused.
    content = c.tokens[c.tokens < END].astype(np.uint8).tobytes()
    assert b"def check_output(" in content  # From subprocess.py.
    assert b"class AbstractMemoryTests" not in content  # From test/test_memoryview.py.

    flip_bit(c.path / "tokens.bin", 12345)  # A corrupt cache is rebuilt.
    assert open_corpus(Data()).hash == c.hash
    assert "tokens.bin was altered" in capsys.readouterr().err
    assert len(os.listdir(tmp_path)) == 1


def test_crash_during_prepare_leaves_no_partial_store(text: Path, tmp_path: Path):
    code = """if True:
        import os, sys, time
        from outlast.trainer.corpus import prepare
        def stop(fd):
            if os.readlink(f"/proc/self/fd/{fd}").endswith(".lock"):
                return
            print("tokens are written, but not yet renamed", flush=True)
            time.sleep(60)
        os.fsync = stop
        prepare([sys.argv[1]], sys.argv[2])"""
    out = tmp_path / "c"
    process = start_python(code, text, out)
    assert process.stdout is not None
    assert process.stdout.readline()
    prepare([text], tmp_path / "c2")  # Must not disturb the other process's staging directory.
    left = [p for p in tmp_path.iterdir() if p.name.startswith(".c.") and p.is_dir()]
    assert len(left) == 1
    with staging_dir(out):  # Neither must a new writer for the same output.
        assert left[0].exists()
    os.kill(process.pid, signal.SIGKILL)
    process.communicate(timeout=300)
    assert not out.exists()
    prepare([text], out)
    assert Corpus(out).hash == Corpus(tmp_path / "c2").hash
    assert sorted(p.name for p in tmp_path.iterdir()) == ["c", "c2", "text"]
